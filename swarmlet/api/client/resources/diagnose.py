"""Why something fails. A target is a stack, STACK.SERVICE, a task or a node; None means everything."""

from swarmlet.api.client.calls import Call, Calls, ModeT, call, get, path_to
from swarmlet.api.schema.diagnose import DiagnosisBundle, DiagnosisView


class DiagnosisApi(Calls[ModeT]):
    @call
    def get(self, target: str | None = None) -> Call[DiagnosisView]:
        return get(path_to("diagnose"), DiagnosisView, target=target)

    @call
    def bundle(self, target: str | None = None) -> Call[DiagnosisBundle]:
        return get(path_to("diagnose", "bundle"), DiagnosisBundle, target=target)
