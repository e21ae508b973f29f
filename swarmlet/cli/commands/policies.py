"""`swarmlet policy`: what services may ask for. Each change says what runs and would be refused under it."""

import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer
from pydantic import BaseModel

from swarmlet.api.schema import DRY_RUNS, ROOT, Listing
from swarmlet.api.schema.policies import (
    CelRuleRequest,
    ExceptionRequest,
    PolicyReport,
    PolicySettings,
    PolicyView,
    SignerRequest,
)
from swarmlet.cli.client import ApiClient, path_to
from swarmlet.cli.entry import FAILURE_STATUS
from swarmlet.cli.output import Failed, report
from swarmlet.cli.words import BadWord, duration_s
from swarmlet.model.policy import CLUSTER_SCOPE, PolicyException, PolicyRequirement, SecurityLevel

policy_app = typer.Typer(no_args_is_help=True, help="Security policies: levels, exceptions, own rules, signed images.")

ScopeOption = Annotated[str, typer.Option("--stack", show_default=False, help="For this stack, not for the cluster.")]
OnlyTell = Annotated[bool, typer.Option("--dry-run", help="Change nothing: say what runs and would be refused.")]
TargetArgument = Annotated[str, typer.Argument(metavar="STACK[.SERVICE]", help="It need not be deployed yet.")]
RuleArgument = Annotated[str, typer.Argument(metavar="RULE", help="As a refusal names it, like host-paths.")]
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="What refusals call it.")]
REQUIREMENTS = ", ".join(PolicyRequirement)


@policy_app.command()
def show() -> None:
    """The policy of the cluster, and of each stack that differs from it."""
    found = ApiClient.from_environment().get("/v1/policies", Listing[PolicyView]).items
    report(found, (line for each in found for line in _described(each)))


@policy_app.command()
def check() -> None:
    """What runs and would be refused now. Exits with 1 if there is any."""
    found = ApiClient.from_environment().get("/v1/policy-findings", PolicyReport)
    report(found, _findings(found))
    if not all(each.allowed for each in found.findings):
        raise typer.Exit(FAILURE_STATUS)


@policy_app.command("set")
def configure(
    level: Annotated[SecurityLevel | None, typer.Option(help="Of the Pod Security Standards.")] = None,
    registry: Annotated[
        list[str] | None, typer.Option(help="Images must be below it; repeat it, or write any.")
    ] = None,
    require: Annotated[list[str] | None, typer.Option(help=f"{REQUIREMENTS}; repeat it, or write none.")] = None,
    reset: Annotated[
        bool, typer.Option("--reset", help="Those of the three that are not given inherit again.")
    ] = False,
    stack: ScopeOption = CLUSTER_SCOPE,
    dry_run: OnlyTell = False,
) -> None:
    """Choose the level, the allowed registries, and what each service has to declare."""
    if not (level or registry or require or reset):
        raise Failed("NothingToSet", "say what to set: --level, --registry, --require or --reset")
    wanted = PolicySettings.model_construct(
        level=level,
        registries=None
        if not registry
        else ()
        if registry == ["any"]
        else tuple(each.rstrip("/") for each in registry),
        required=None if not require else () if require == ["none"] else tuple(map(_requirement, require)),
        reset=reset,
    )
    _change("PATCH", (stack,), wanted, dry_run)


@policy_app.command()
def allow(
    target: TargetArgument,
    rule: RuleArgument,
    owner: Annotated[str, typer.Option(help="Who answers for it.")],
    lasts: Annotated[str, typer.Option("--for", help="Like 12h or 30d; at most a year.")],
    reason: Annotated[str, typer.Option(help="Why it is needed.")] = "",
    dry_run: OnlyTell = False,
) -> None:
    """Make an exception from one rule, for a time. Again to renew it."""
    stack, _, service = target.partition(".")
    wanted = ExceptionRequest.model_construct(service=service, owner=owner, reason=reason, duration_s=duration_s(lasts))
    _change("PUT", (stack, "exceptions", rule), wanted, dry_run)


@policy_app.command()
def revoke(target: TargetArgument, rule: RuleArgument, dry_run: OnlyTell = False) -> None:
    """End an exception. What runs under it runs on."""
    stack, _, service = target.partition(".")
    _change("DELETE", (stack, "exceptions", rule), None, dry_run, service=service)


@policy_app.command()
def add_rule(
    name: NameArgument,
    expression: Annotated[str, typer.Argument(help="In CEL, like 'service.replicas <= 10'.")],
    message: Annotated[str, typer.Option(help="Tells deployers what to write instead.")] = "",
    stack: ScopeOption = CLUSTER_SCOPE,
    dry_run: OnlyTell = False,
) -> None:
    """Add or replace a rule that must be true of every service."""
    wanted = CelRuleRequest.model_construct(expression=expression, message=message)
    _change("PUT", (stack, "rules", name), wanted, dry_run)


@policy_app.command()
def remove_rule(name: NameArgument, stack: ScopeOption = CLUSTER_SCOPE, dry_run: OnlyTell = False) -> None:
    """Remove a rule in CEL."""
    _change("DELETE", (stack, "rules", name), None, dry_run)


@policy_app.command()
def add_signer(
    name: NameArgument,
    key: Annotated[Path, typer.Option(exists=True, dir_okay=False, help="The public key, like cosign.pub.")],
    images: Annotated[str | None, typer.Option(help="Only images below this registry or path.")] = None,
    stack: ScopeOption = CLUSTER_SCOPE,
    dry_run: OnlyTell = False,
) -> None:
    """Require that images are signed with this key, or with that of another signer."""
    pem = key.read_text(errors="replace")
    if "PRIVATE KEY" in pem:
        raise Failed("PrivateKey", f"{key} is a private key and was not sent: give the public one, like cosign.pub")
    _change("PUT", (stack, "signers", name), SignerRequest.model_construct(public_key=pem, images=images), dry_run)


@policy_app.command()
def remove_signer(name: NameArgument, stack: ScopeOption = CLUSTER_SCOPE, dry_run: OnlyTell = False) -> None:
    """Stop trusting a key. Images that no signer is left for need no signature."""
    _change("DELETE", (stack, "signers", name), None, dry_run)


def _requirement(word: str) -> PolicyRequirement:
    try:
        return PolicyRequirement(word)
    except ValueError as error:
        raise BadWord(word, f"one of {REQUIREMENTS}") from error


def _change(method: str, parts: tuple[str, ...], wanted: BaseModel | None, dry_run: bool, **query: str) -> None:
    """The agent validates what is wanted, and phrases the errors."""
    path = (DRY_RUNS if dry_run else ROOT) + path_to("policies", *parts).removeprefix(ROOT)
    found = ApiClient.from_environment().request(method, path, PolicyReport, wanted, query)
    report(found, ["dry run: nothing was changed" if dry_run else "the policy is set", *_findings(found)])


def _findings(found: PolicyReport) -> Iterator[str]:
    for each in found.findings:
        exception = f" (exception: {_terms(each.exception)})" if each.exception else ""
        yield f"{each.service}: {each.rule}: {each.message}{exception}"
    if refused := dict.fromkeys(each.service for each in found.findings if not each.allowed):
        yield f"these run on, but a change or more replicas would be refused: {', '.join(refused)}"
    else:
        yield "nothing that runs would be refused"


def _described(policy: PolicyView) -> Iterator[str]:
    yield f"{'cluster' if policy.scope == CLUSTER_SCOPE else f'stack {policy.scope}'}: {policy.level}"
    for title, words in (("registries", policy.registries), ("required", policy.required)):
        if words:
            yield f"  {title}: {', '.join(words)}"
    yield from (f"  signer {each.name}: {each.images or 'all images'}" for each in policy.signers)
    yield from (f"  rule {each.name}: {each.expression}" for each in policy.rules)
    for each in policy.exceptions:
        yield f"  exception from {each.rule} for {each.service or 'all services'}: {_terms(each)}"
    yield from (f"  note: {each}" for each in policy.notes)


def _terms(exception: PolicyException) -> str:
    end = datetime.fromtimestamp(exception.ends_at).astimezone()
    terms = f"{exception.owner}, {'until' if time.time() < exception.ends_at else 'ended'} {end:%F %R}"
    return f"{terms}, {exception.reason}" if exception.reason else terms
