"""How long clients of UDP ports are remembered."""

from swarmlet.network.proxy.udp.flows import QUESTION_DATAGRAMS_MAX, QUESTION_IDLE_S, TALK_IDLE_S, Flows


def test_a_question_is_over_soon_and_a_talk_may_be_silent_for_long() -> None:
    flows: Flows[str, str] = Flows()
    for client in ("asks", "talks"):
        flows.begin(client, client, 0.0)
    for _ in range(QUESTION_DATAGRAMS_MAX):
        assert flows.said("asks", 1.0) == "asks"
    for _ in range(QUESTION_DATAGRAMS_MAX + 1):
        assert flows.said("talks", 1.0) == "talks"

    assert flows.end_silent(0.9 + QUESTION_IDLE_S) == []
    assert flows.end_silent(1.0 + QUESTION_IDLE_S) == ["asks"]
    assert flows.said("asks", 12.0) is None
    assert flows.end_silent(0.9 + TALK_IDLE_S) == []
    assert flows.end_silent(1.0 + TALK_IDLE_S) == ["talks"]
    assert not len(flows)


def test_who_has_been_silent_for_longest_makes_room() -> None:
    flows: Flows[int, int] = Flows()
    for client in range(3):
        flows.begin(client, client, float(client))
    flows.said(0, 5.0)

    assert [flows.end_longest_silent() for _ in range(4)] == [1, 2, 0, None]
