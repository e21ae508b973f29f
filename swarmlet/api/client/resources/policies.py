"""Security policies. A scope is a stack's name or `model.policy.CLUSTER_SCOPE`.

Each change returns what runs and would be refused under the new policy. So does its dry run, which is an argument here.
"""

from collections.abc import Sequence

from pydantic import BaseModel

from swarmlet.api.client.calls import (
    Call,
    Calls,
    ModeT,
    call,
    change,
    get,
    items,
    path_to,
)
from swarmlet.api.schema import policies as schema
from swarmlet.api.schema.policies import PolicyReport


class PoliciesApi(Calls[ModeT]):
    @call
    def list(self) -> Call[Sequence[schema.PolicyView]]:
        return items(path_to("policies"), schema.PolicyView)

    @call
    def findings(self) -> Call[PolicyReport]:
        return get(path_to("policy-findings"), PolicyReport)

    @call
    def set(self, scope: str, wanted: schema.PolicySettings, *, dry_run: bool = False) -> Call[PolicyReport]:
        return _change("PATCH", (scope,), wanted, dry_run)

    @call
    def allow(
        self, stack: str, rule: str, wanted: schema.ExceptionRequest, *, dry_run: bool = False
    ) -> Call[PolicyReport]:
        return _change("PUT", (stack, "exceptions", rule), wanted, dry_run)

    @call
    def revoke(self, stack: str, rule: str, service: str = "", *, dry_run: bool = False) -> Call[PolicyReport]:
        return _change("DELETE", (stack, "exceptions", rule), None, dry_run, service)

    @call
    def add_rule(
        self, scope: str, name: str, wanted: schema.CelRuleRequest, *, dry_run: bool = False
    ) -> Call[PolicyReport]:
        return _change("PUT", (scope, "rules", name), wanted, dry_run)

    @call
    def remove_rule(self, scope: str, name: str, *, dry_run: bool = False) -> Call[PolicyReport]:
        return _change("DELETE", (scope, "rules", name), None, dry_run)

    @call
    def add_signer(
        self, scope: str, name: str, wanted: schema.SignerRequest, *, dry_run: bool = False
    ) -> Call[PolicyReport]:
        return _change("PUT", (scope, "signers", name), wanted, dry_run)

    @call
    def remove_signer(self, scope: str, name: str, *, dry_run: bool = False) -> Call[PolicyReport]:
        return _change("DELETE", (scope, "signers", name), None, dry_run)


def _change(
    method: str, parts: tuple[str, ...], wanted: BaseModel | None, dry_run: bool, service: str | None = None
) -> Call[PolicyReport]:
    made = change(method, path_to("policies", *parts), PolicyReport, wanted, service=service)
    return Call(made.request.as_dry_run(), made.read) if dry_run else made
