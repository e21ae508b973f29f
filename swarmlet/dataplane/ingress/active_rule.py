"""The runtime state of an ingress rule, which applies its policies and edits to matching requests."""

from swarmlet.dataplane.ingress import cookies
from swarmlet.dataplane.ingress.basic_auth import BasicAuth
from swarmlet.dataplane.ingress.compression import Compressor, restore_entity_tags, start_compression
from swarmlet.dataplane.ingress.cpu_budget import StackBudgets
from swarmlet.dataplane.ingress.forwarding import ClientInfo, ForwardingInfo, Networks
from swarmlet.dataplane.ingress.heads import Fields, RequestHead, ResponseHead
from swarmlet.dataplane.ingress.mirror import Mirror
from swarmlet.dataplane.ingress.outcome_counter import OutcomeCounter
from swarmlet.dataplane.ingress.patterns import rewrite_path
from swarmlet.dataplane.ingress.policies import HeaderEdits, RequestPolicies
from swarmlet.dataplane.ingress.route_metrics import RouteCounters
from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.dataplane.ingress.samples import PathSample
from swarmlet.dataplane.ingress.targets import strip_path_prefix
from swarmlet.model.ids import TaskId


class ActiveRule:
    """An active ingress rule with its policies, header edits and metrics."""

    def __init__(self, rule: Rule, internal_networks: Networks, budgets: StackBudgets) -> None:
        self.rule = rule
        self._budgets = budgets
        self.name = rule.host + rule.path
        """The display name: host and path."""
        self.policies = RequestPolicies(rule, internal_networks, budgets.patterns)
        self.basic_auth = BasicAuth(dict(rule.users), self.name) if rule.users else None

        # Auth services identify the user to the backend in these headers, so a client's own values are removed.
        removed_headers: list[tuple[str, str]] = []
        for auth in rule.auth_services:
            removed_headers += [(name, "") for name in auth.response_headers]  # an empty value removes the header
        self._auth_header_removal = HeaderEdits(removed_headers)

        self._request_edits = HeaderEdits(rule.request_headers)
        self._response_edits = HeaderEdits(rule.response_headers)
        self._prefix = rule.path.rstrip("/").encode() if rule.strips_path else b""
        self.metrics = RouteCounters()
        self.sample = PathSample(rule.path)
        self.outcomes = OutcomeCounter(b"/#" if rule.is_path_private else b"")
        self.mirror: Mirror | None = None
        """Set while a trial wants copies of the requests."""

    def exceeds_body_limit(self, body_bytes: int) -> bool:
        """Return whether a request body of this size exceeds the rule's limit. A limit of 0 means none."""
        return 0 < self.rule.body_bytes_max < body_bytes

    def edit_request(self, request: RequestHead, forwarded: ForwardingInfo, auth_fields: Fields) -> None:
        """Edit a request's path and headers in place. `auth_fields` holds the headers from auth services.

        Raises `IngressGeneratedResponse`.
        """
        request.fields += forwarded.fields
        if self._prefix:
            request.path = strip_path_prefix(request.path, self._prefix)
            request.fields.append((b"X-Forwarded-Prefix", self._prefix))
        if self.rule.rewrites:
            request.path = rewrite_path(self.rule, request.path, self._budgets.patterns)
        if self._request_edits:
            request.fields = self._request_edits.apply(request.fields)
            request.authority = self._request_edits.host or request.authority
        if self.rule.auth_services:
            request.fields = self._auth_header_removal.apply(request.fields) + auth_fields
        if self.rule.compresses:
            request.fields = restore_entity_tags(request.fields)

    def edit_trailers(self, trailers: Fields) -> Fields:
        """Remove the request trailers that the rule controls as headers, because some servers merge the two."""
        return self._auth_header_removal.remove_edited(self._request_edits.remove_edited(trailers))

    def edit_response(
        self, head: ResponseHead, request: RequestHead, client: ClientInfo, task: TaskId
    ) -> Compressor | None:
        """Edit a response's headers in place, and return the encoder for its body if it is to be compressed."""
        if self._response_edits:
            head.fields = self._response_edits.apply(head.fields)
        if self.rule.is_sticky:
            token = cookies.sticky_token(task)
            is_pinned_to_task = token in cookies.parse_sticky_tokens(request.get(b"cookie"))
            if not is_pinned_to_task:
                cookie = cookies.format_set_cookie(task, self.rule.path, is_secure=client.is_secure)
                head.fields.append((b"Set-Cookie", cookie))
        return start_compression(request, head, self._budgets.compression) if self.rule.compresses else None
