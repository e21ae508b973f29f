"""Routes for notes."""

from swarmlet.features.notes.component import NotesComponent
from swarmlet.features.notes.endpoints import LIST_NOTES, SET_NOTE, NoteReply, NoteRequest, NoteView
from swarmlet.model.notes import NOTES, Note

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

routes = Routes()


@routes.view(LIST_NOTES)
def list_notes(snapshot: ClusterSnapshot, _call: Call) -> list[NoteView]:
    """List the stacks' notes."""
    return [NoteView.from_sources(stored.value) for _, stored in sorted(snapshot.state.tables[NOTES].objects.items())]


@routes.handle(SET_NOTE)
async def set_note(call: Call[NoteRequest]) -> NoteReply:
    """Replace a stack's note, and write it to every node's log."""
    stack = StackName(call.path["stack"])
    note = Note(stack=stack, text=call.body.text, expires_at=call.now() + call.body.ttl_s)

    def build(state: ClusterState) -> Transaction:
        if stack not in state.stacks:
            raise NotFound(f"there is no stack {stack!r}: see 'swarmlet ls'")
        return build_write(note, state.tables[NOTES].objects.get(stack), f"set the note of {stack}")

    await call.catch_up()
    await call.commit(build)  # a dry run ends here
    unreached = await call.agent.get(NotesComponent).announce(note)
    return NoteReply(revision=call.revision, unreached=unreached)
