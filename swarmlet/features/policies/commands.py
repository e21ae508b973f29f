"""`swarmlet policy`: manage admission policies.

Every change reports the running services that the new policy would reject.
"""

import time
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.text_files import read_text
from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_STACKS
from swarmlet.cli.arguments import InvalidArgument, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.failures import FAILURE_STATUS
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_time, is_machine_readable, print_result, print_text
from swarmlet.errors import ActionFailed
from swarmlet.features.policies.endpoints import (
    ADD_IMAGE_SIGNER,
    ALLOW_HOST_PATH,
    CHECK_POLICIES,
    CONFIGURE_POLICY,
    GRANT_POLICY_EXCEPTION,
    LIST_POLICIES,
    REMOVE_IMAGE_SIGNER,
    REVOKE_HOST_PATH,
    REVOKE_POLICY_EXCEPTION,
    HostPathQuery,
    ServiceQuery,
)
from swarmlet.features.policies.schema import (
    HostPathRequest,
    ImageSignerRequest,
    PolicyExceptionRequest,
    PolicyReport,
    PolicySettings,
    PolicyView,
)
from swarmlet.features.projects.commands.names import resolve_target
from swarmlet.model.policy import (
    CLUSTER_SCOPE,
    PolicyException,
    PolicyRequirement,
    SecurityLevel,
    VulnerabilityAction,
    VulnerabilityPolicy,
)
from swarmlet.model.quantities import format_size, parse_size_bytes
from swarmlet.model.scans import Severity, to_rule_name

app = typer.Typer(name="policy", no_args_is_help=True, help="Manage security policies and image signers.")
ScopeOption = Annotated[
    str,
    typer.Option(
        "--stack",
        show_default=False,
        help="Apply to this stack instead of the cluster.",
        autocompletion=complete_names(LIST_STACKS),
    ),
]
PolicyDryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Only list the running services that would be rejected.")
]
TargetArgument = Annotated[
    str,
    typer.Argument(
        metavar="STACK[.SERVICE]",
        callback=resolve_target,
        help="The stack or service. It need not be deployed yet.",
        autocompletion=complete_names(LIST_STACKS, LIST_SERVICES),
    ),
]
RuleArgument = Annotated[
    str, typer.Argument(metavar="RULE", help="A rule's name, such as devices, a CVE, or an absolute path on the nodes.")
]
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name shown in rejections.")]
REQUIREMENTS = ", ".join(PolicyRequirement)


@app.command()
def inspect() -> None:
    """Show the cluster's policy and each stack's overrides."""
    policies = connect().call(LIST_POLICIES)
    print_result(policies, chain.from_iterable(map(_format_policy, policies)))


@app.command()
def check() -> None:
    """List running services that violate the policy. Exits with 1 if there are any."""
    policy_report = connect().call(CHECK_POLICIES)
    print_result(policy_report, _format_violations(policy_report))
    if not all(finding.allowed for finding in policy_report.findings):
        raise typer.Exit(FAILURE_STATUS)


@app.command("set")
def configure(
    level: Annotated[SecurityLevel | None, typer.Option(help="The Pod Security Standards level.")] = None,
    registry: Annotated[
        list[str] | None, typer.Option(help="An allowed registry or path, or 'any'. Repeatable.")
    ] = None,
    require: Annotated[
        list[str] | None, typer.Option(help=f"A required setting ({REQUIREMENTS}), or 'none'. Repeatable.")
    ] = None,
    vulnerabilities: Annotated[
        VulnerabilityAction | None, typer.Option(help="What to do about images with vulnerabilities.")
    ] = None,
    severity: Annotated[
        Severity | None, typer.Option(help="With --vulnerabilities: the lowest severity that counts (default: high).")
    ] = None,
    only_fixable: Annotated[
        bool, typer.Option("--only-fixable", help="With --vulnerabilities: count only those that have a fix.")
    ] = False,
    max_tasks: Annotated[int | None, typer.Option(min=1, help="The most tasks that a stack may have.")] = None,
    max_state: Annotated[
        str | None, typer.Option(metavar="SIZE", help="How much a stack may store in the cluster state, such as 64m.")
    ] = None,
    max_images: Annotated[
        str | None, typer.Option(metavar="SIZE", help="How much a stack may push to the registry, such as 200g.")
    ] = None,
    reset: Annotated[
        bool, typer.Option("--reset", help="Reset the settings not given here to their inherited values.")
    ] = False,
    stack: ScopeOption = CLUSTER_SCOPE,
    dry_run: PolicyDryRunOption = False,
) -> None:
    """Set the security level, allowed registries, required settings, vulnerability policy and limits."""
    if (severity or only_fixable) and not vulnerabilities:
        raise ActionFailed("NothingToSet", "--severity and --only-fixable need --vulnerabilities warn or block")
    if not (level or registry or require or vulnerabilities or max_tasks or max_state or max_images or reset):
        options = "--level, --registry, --require, --vulnerabilities, --max-tasks, --max-state, --max-images or --reset"
        raise ActionFailed("NothingToSet", f"specify what to set: {options}")

    # None stands for a setting that was not given, and an empty tuple for 'any' or 'none'.
    registries: tuple[str, ...] | None = None
    if registry:
        registries = () if registry == ["any"] else tuple(prefix.rstrip("/") for prefix in registry)
    requirements = None
    if require:
        requirements = () if require == ["none"] else tuple(map(_parse_requirement, require))
    vulnerability_policy = None
    if vulnerabilities:
        vulnerability_policy = VulnerabilityPolicy(
            action=vulnerabilities, severity=severity or Severity.HIGH, only_fixable=only_fixable
        )

    # `model_construct` skips validation, which is left to the server.
    request = PolicySettings.model_construct(
        level=level,
        registries=registries,
        required=requirements,
        vulnerabilities=vulnerability_policy,
        tasks_max=max_tasks,
        state_bytes_max=parse_size_bytes(max_state) if max_state else None,
        image_bytes_max=parse_size_bytes(max_images) if max_images else None,
        reset=reset,
    )
    _print_policy_report(connect().call(CONFIGURE_POLICY, stack, body=request, dry_run=dry_run), dry_run)


@app.command()
def allow(
    target: TargetArgument,
    rules: Annotated[
        list[str],
        typer.Argument(
            metavar="RULE...",
            help="Rule names from the rejection, such as devices, CVEs, or absolute paths on the nodes.",
        ),
    ],
    owner: Annotated[
        str | None, typer.Option(help="The person responsible for the exception.", show_default="you")
    ] = None,
    lasts: Annotated[
        str | None,
        typer.Option("--for", metavar="DURATION", help="Such as 12h or 30d; at most a year.", show_default="permanent"),
    ] = None,
    reason: Annotated[str, typer.Option(help="The reason for the exception.")] = "",
    dry_run: PolicyDryRunOption = False,
) -> None:
    """Grant or renew an exception to rules, permanently or for a period, or let a stack mount host paths."""
    stack, _, service = target.partition(".")
    if any(_is_path(rule) for rule in rules):
        if service or owner or lasts or reason or not all(_is_path(rule) for rule in rules):
            raise typer.BadParameter("paths are allowed for a whole stack and permanently: pass only STACK /PATH...")
        _allow_paths(stack, rules, dry_run)
        return

    request = PolicyExceptionRequest.model_construct(
        service=service, owner=owner, reason=reason, duration_s=None if lasts is None else parse_duration_s(lasts)
    )
    client = connect()
    _change_all(
        rules,
        lambda rule, is_dry_run: client.call(
            GRANT_POLICY_EXCEPTION, stack, to_rule_name(rule), body=request, dry_run=is_dry_run
        ),
        dry_run,
    )
    if not dry_run and not is_machine_readable():
        duration_text = "until you revoke that" if lasts is None else f"for {lasts}"
        print_text(
            f"{target} is now exempt from {', '.join(rules)} entirely, whatever a later deploy adds, {duration_text}"
        )


@app.command()
def revoke(target: TargetArgument, rule: RuleArgument, dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Revoke an exception, or a stack's permission to mount a host path. Running tasks are not stopped."""
    stack, _, service = target.partition(".")
    if _is_path(rule):
        if service:
            raise typer.BadParameter("paths are allowed for a whole stack: pass STACK /PATH")
        request = Destruction(REVOKE_HOST_PATH, stack, query=HostPathQuery(path=rule))
    else:
        request = Destruction(REVOKE_POLICY_EXCEPTION, stack, to_rule_name(rule), query=ServiceQuery(service=service))
    _print_policy_report(destroy(connect(), request, f"Revoke {rule} for {target}?", yes=yes), dry_run)


@app.command()
def add_signer(
    name: NameArgument,
    key: Annotated[Path, typer.Option(exists=True, dir_okay=False, help="The public key, such as cosign.pub.")],
    images: Annotated[str | None, typer.Option(help="Apply only to images under this registry or path.")] = None,
    stack: ScopeOption = CLUSTER_SCOPE,
    dry_run: PolicyDryRunOption = False,
) -> None:
    """Require images to be signed by this key or another trusted one."""
    pem = read_text(key)
    if "PRIVATE KEY" in pem:
        raise ActionFailed(
            "PrivateKey", f"{key} is a private key and was not sent: pass the public key, such as cosign.pub"
        )
    request = ImageSignerRequest.model_construct(public_key=pem, images=images)
    _print_policy_report(connect().call(ADD_IMAGE_SIGNER, stack, name, body=request, dry_run=dry_run), dry_run)


@app.command("rm-signer")
def remove_signer(
    name: NameArgument, stack: ScopeOption = CLUSTER_SCOPE, dry_run: DryRunOption = False, yes: YesOption = False
) -> None:
    """Stop trusting a key. Images with no signer left need no signature."""
    report = destroy(connect(), Destruction(REMOVE_IMAGE_SIGNER, stack, name), f"Remove the signer {name}?", yes=yes)
    _print_policy_report(report, dry_run)


def _is_path(rule: str) -> bool:
    return "/" in rule


def _allow_paths(stack: str, paths: list[str], dry_run: bool) -> None:
    client = connect()

    def allow_path(path: str, is_dry_run: bool) -> PolicyReport:
        return client.call(ALLOW_HOST_PATH, stack, body=HostPathRequest.model_construct(path=path), dry_run=is_dry_run)

    _change_all(paths, allow_path, dry_run)


def _change_all(names: list[str], change: Callable[[str, bool], PolicyReport], dry_run: bool) -> None:
    """Call `change(name, is_dry_run)` for each name. Dry runs come first, so that one bad name changes nothing."""
    reports = [change(name, True) for name in names]
    if not dry_run:
        reports = [change(name, False) for name in names]
    _print_policy_report(reports[-1], dry_run)


def _parse_requirement(argument: str) -> PolicyRequirement:
    try:
        return PolicyRequirement(argument)
    except ValueError as error:
        raise InvalidArgument(argument, f"one of {REQUIREMENTS}") from error


def _print_policy_report(policy_report: PolicyReport, dry_run: bool) -> None:
    print_result(
        policy_report,
        ["dry run: nothing was changed" if dry_run else "the policy is set", *_format_violations(policy_report)],
    )


def _format_violations(policy_report: PolicyReport) -> Iterator[str]:
    """Yield a line for each violation, and a last line that names the services whose updates would be refused."""
    for finding in policy_report.findings:
        exception = f" (exception: {_format_exception_terms(finding.exception)})" if finding.exception else ""
        yield f"{finding.service}: {finding.rule}: {finding.message}{exception}"

    refused_services = dict.fromkeys(finding.service for finding in policy_report.findings if not finding.allowed)
    if refused_services:
        yield f"these keep running, but an update or scale-up would be refused: {', '.join(refused_services)}"
    else:
        yield "no running service would be refused"


def _format_policy(policy: PolicyView) -> Iterator[str]:
    """Yield the lines that describe the policy of the cluster or of one stack."""
    scope = "cluster" if policy.scope == CLUSTER_SCOPE else f"stack {policy.scope}"
    yield f"{scope}: {policy.level}"
    for title, entries in (
        ("registries", policy.registries),
        ("required", policy.required),
        ("host paths", policy.host_paths),
    ):
        if entries:
            yield f"  {title}: {', '.join(entries)}"
    if (scanning := policy.vulnerabilities) is not None:
        fixable = ", if fixable" if scanning.only_fixable else ""
        yield f"  vulnerabilities: {scanning.action} from severity {scanning.severity}{fixable}"

    state_size = format_size(policy.state_bytes_max)
    image_size = format_size(policy.image_bytes_max)
    yield f"  limits per stack: {policy.tasks_max:,} tasks, {state_size} of state, {image_size} of images"

    for signer in policy.signers:
        yield f"  signer {signer.name}: {signer.images or 'all images'}"
    for exception in policy.exceptions:
        yield (
            f"  exception from {exception.rule} for {exception.service or 'all services'}: "
            f"{_format_exception_terms(exception)}"
        )
    for note in policy.notes:
        yield f"  note: {note}"


def _format_exception_terms(exception: PolicyException) -> str:
    """Describe a policy exception's owner, expiry and reason."""
    terms = f"{exception.owner}, permanent"
    if exception.expires_at is not None:
        end = format_time(exception.expires_at)
        terms = f"{exception.owner}, {'until' if time.time() < exception.expires_at else 'ended'} {end}"
    return f"{terms}, {exception.reason}" if exception.reason else terms
