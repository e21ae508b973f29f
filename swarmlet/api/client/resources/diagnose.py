"""Client methods for diagnosing failures. A target is a stack, STACK.SERVICE, task or node; None means all."""

from swarmlet.api.client.calls import Call, Calls, ModeT, call, get, path_to
from swarmlet.api.schema.diagnose import DiagnosisBundle, DiagnosisView


class DiagnosisApi(Calls[ModeT]):
    """Client methods for diagnosing failures."""

    @call
    def get(self, target: str | None = None) -> Call[DiagnosisView]:
        """Return the likely causes of a target's failures."""
        return get(path_to("diagnose"), DiagnosisView, target=target)

    @call
    def bundle(self, target: str | None = None) -> Call[DiagnosisBundle]:
        """Return a diagnosis together with the data it is based on."""
        return get(path_to("diagnose", "bundle"), DiagnosisBundle, target=target)
