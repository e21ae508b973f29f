"""Small calls of one method that are made in one turn of the event loop travel as one (decision 150).

A stream of its own costs a forwarded write more than the store takes to apply it. Rules:
- Nothing waits for company: a bundle leaves at the end of the turn, with one call or with `CALLS_MAX`.
- Each call has its own handler's run, and its own answer or refusal. They all come when the last is there, so this is
  only for calls that take about as long as each other and have small answers.
- The peer goes on with all calls of a bundle while anybody waits for one of them.

The request's body is a msgpack list of the calls' bodies; the answer a list of as many pairs: whether the call was
answered, and its answer or refusal.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from msgspec import DecodeError
from msgspec.msgpack import Decoder, encode

from swarmlet.cluster.transport.errors import RemoteError
from swarmlet.cluster.transport.rpc.requests import UNREADABLE, decode_refusal, encode_refusal
from swarmlet.errors import SwarmletError

CALLS_MAX = 128
BODY_BYTES_MAX = 4 << 10
"""Of a call in a bundle; beside a larger one its stream hardly counts."""

_BODIES = Decoder(list[bytes])
_OUTCOMES = Decoder(list[tuple[bool, bytes]])

Answer = asyncio.Future[bytes]


# Asking


class Bundler:
    """Of one connection. `ask` makes a call of a method's name and a bundle's body."""

    def __init__(self, ask: Callable[[str, bytes], Answer]) -> None:
        self._ask = ask
        self._loop = asyncio.get_running_loop()
        self._calls: dict[str, dict[Answer, bytes]] = {}
        """This turn's, by method."""

    def call(self, method: str, body: bytes) -> Answer:
        """The future gets all that `ask` raises, too. Whoever loses interest cancels it."""
        calls = self._calls.get(method)
        if calls is None or len(calls) >= CALLS_MAX:
            calls = self._calls[method] = {}
            self._loop.call_soon(self._send, method, calls)
        answer: Answer = self._loop.create_future()
        calls[answer] = body
        return answer

    def _send(self, method: str, calls: dict[Answer, bytes]) -> None:
        self._calls.pop(method, None)
        answers = [answer for answer in calls if not answer.done()]
        if not answers:
            return
        try:
            whole = self._ask(method, encode([calls[answer] for answer in answers]))
        except SwarmletError as error:
            _fail_all(answers, error)
            return
        whole.add_done_callback(partial(_hand_out, answers))
        _after_all(answers.copy(), whole.cancel)


def _hand_out(answers: list[Answer], whole: Answer) -> None:
    if whole.cancelled():
        return
    try:
        outcomes = list(zip(answers, _OUTCOMES.decode(whole.result()), strict=True))
    except SwarmletError as error:
        _fail_all(answers, error)
        return
    except (DecodeError, ValueError):
        _fail_all(answers, RemoteError(UNREADABLE, "the peer's answers do not fit the calls"))
        return
    for answer, (is_answered, outcome) in outcomes:
        if answer.done():
            continue
        if is_answered:
            answer.set_result(outcome)
        else:
            answer.set_exception(decode_refusal(outcome))


def _fail_all(answers: list[Answer], error: Exception) -> None:
    for answer in answers:
        if not answer.done():
            answer.set_exception(error)


# Answering


def decode_bundle(bundle: bytes) -> list[bytes]:
    """The bodies of its calls. Raises `RemoteError`."""
    try:
        bodies = _BODIES.decode(bundle)
    except DecodeError as error:
        raise RemoteError(UNREADABLE, f"this is no bundle of calls: {error}") from error
    if not 0 < len(bodies) <= CALLS_MAX:
        raise RemoteError(UNREADABLE, f"a bundle has 1 to {CALLS_MAX} calls, not {len(bodies)}")
    return bodies


def answer_bundle(
    bodies: list[bytes], begin: Callable[[bytes], Answer], told: Callable[[Exception], RemoteError]
) -> Answer:
    """`begin` each call; `told` is what its asker gets to see of an error. Cancelling the future cancels them all."""
    whole: Answer = asyncio.get_running_loop().create_future()
    answers = []
    for body in bodies:
        try:
            answers.append(begin(body))
        except Exception as error:  # noqa: BLE001 - whoever asked is told
            answers.append(whole.get_loop().create_future())
            answers[-1].set_exception(error)
    whole.add_done_callback(partial(_cancel_with, answers))
    _after_all(answers.copy(), partial(_collect, answers, told, whole))
    return whole


def _collect(answers: list[Answer], told: Callable[[Exception], RemoteError], whole: Answer) -> None:
    outcomes = []
    for answer in answers:
        try:
            outcomes.append((True, answer.result()))
        except asyncio.CancelledError:
            whole.cancel()  # the asker has lost interest, or this agent stops
        except Exception as error:  # noqa: BLE001 - whoever asked is told
            outcomes.append((False, encode_refusal(told(error))))
    if not whole.done():
        whole.set_result(encode(outcomes))


def _cancel_with(answers: list[Answer], whole: Answer) -> None:
    if whole.cancelled():
        for answer in answers:
            answer.cancel()


# Both


def _after_all(left: list[Answer], then: Callable[[], object], _done: object = None) -> None:
    """Uses `left` up. Watches one at a time, the last: `asyncio.wait` would cost each a callback."""
    while left and left[-1].done():
        left.pop()
    if left:
        left[-1].add_done_callback(partial(_after_all, left, then))
    else:
        then()
