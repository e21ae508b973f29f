"""Routes that configure and show followed repositories, and the webhook."""

import asyncio
import hashlib
import hmac
import re
from base64 import b64decode, b64encode
from contextlib import suppress
from typing import NamedTuple

from aiohttp import web

from swarmlet.api.access.forwarding import format_voter_hint
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.errors import Remedy, SwarmletError
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.git import endpoints
from swarmlet.features.git.component import GitComponent
from swarmlet.features.git.core.attempts import build_cancellations, find_deployment
from swarmlet.features.git.core.credentials import check_submodules
from swarmlet.features.git.core.options import merge_options
from swarmlet.features.git.core.planning import name_preview, refuse_missing_choice
from swarmlet.features.git.core.remotes import GitFailed, Remote
from swarmlet.features.git.endpoints import (
    FollowDetails,
    FollowReply,
    FollowRequest,
    FollowView,
    ForkApprovalRequest,
    OptionChanges,
)
from swarmlet.features.git.forge import detect_forge
from swarmlet.features.git.previews import NO_DOMAIN
from swarmlet.features.git.repository import check_access, generate_keys, scan_host_keys
from swarmlet.features.git.views import build_follow_views
from swarmlet.features.stacks.removal import describe_git_keys_loss
from swarmlet.features.volumes.interfaces import Sandbox
from swarmlet.model.access import Permission
from swarmlet.model.clone_purposes import find_reserved_purpose
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.frozen import decode, encode
from swarmlet.model.git import (
    GIT_ATTEMPTS,
    GIT_KEYS,
    GIT_SOURCES,
    FollowOptions,
    Forge,
    GitKeys,
    GitSource,
    PrivateGitKeys,
)
from swarmlet.model.ids import NAME_PATTERN, StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.node.config.rules import is_loopback, is_wildcard
from swarmlet.outbound.http import create_tls_client_context
from swarmlet.workloads.admission.clones import check_git_stack_names
from swarmlet.workloads.admission.refusals import require_stack

APPROVALS_MAX = 50
WEBHOOK_TIMEOUT_S = 10.0
OUTPUT_LINES_MAX = 200

routes = Routes()


class _Server(NamedTuple):
    """What a source stores about its repository's server."""

    token: str
    forge: Forge | None
    known_hosts: str


@routes.view(endpoints.LIST_FOLLOWS)
def list_follows(snapshot: ClusterSnapshot, _call: Call) -> list[FollowView]:
    """List the stacks that follow a repository, and their previews."""
    views = []
    for _, stored in sorted(snapshot.state.tables[GIT_SOURCES].objects.items()):
        views += build_follow_views(snapshot, stored.value)
    return views


@routes.handle(endpoints.GET_FOLLOW, by_voter=True)
async def get_follow(call: Call) -> FollowDetails:
    """Return the repository of a stack or a preview, and the end of the log of its last commit."""
    snapshot = await call.read_snapshot()
    state = snapshot.state
    stack = StackName(call.path["stack"])
    attempt = state.tables[GIT_ATTEMPTS].objects.get(stack)
    source = _require_source(state, attempt.value.source if attempt else stack).value
    view = next(view for view in build_follow_views(snapshot, source) if view.stack == stack)
    keys = state.tables[GIT_KEYS].objects[source.stack].value

    output = ""
    deployment = find_deployment(state, stack, attempt.value.commit) if attempt else None
    if deployment is not None:
        with suppress(SwarmletError):  # only the log needs a leader
            lines = await call.agent.get(DeploymentLogs).read(deployment.value, after=0)
            output = "\n".join(line.text for line in lines[-OUTPUT_LINES_MAX:])

    has_token = _read_token(call.agent, state, source) != ""
    return FollowDetails.from_sources(view, keys, options=source.options, has_token=has_token, output=output)


@routes.handle(endpoints.FOLLOW)
async def follow(call: Call[FollowRequest]) -> FollowReply:
    """Deploy a branch now and after each push. The stack need not exist. Options that are not given are kept."""
    stack = StackName(call.path["stack"])
    vault = call.agent.vault
    await call.catch_up()
    stored = call.state.tables[GIT_SOURCES].objects.get(stack)
    present = stored.value if stored else None
    options = merge_options(present.options if present else None, call.body.options)
    _check_options(call, stack, options)
    server = await _contact_server(call, stack, present, options)
    deploy_key, recipient, private = await asyncio.to_thread(generate_keys, stack)

    def build(state: ClusterState) -> Transaction:
        check_git_stack_names(state, stack, has_previews=options.previews is not None)
        data_key, encrypt = vault.prepare_encryption(state)
        before = state.tables[GIT_SOURCES].objects.get(stack)
        # `options` were merged from `present`, which was read before the server was contacted. Refuse to overwrite
        # different options that another request has stored since.
        if before and (present is None or before.value.options not in (present.options, options)):
            raise web.HTTPConflict(text=f"the options of {stack} have just been changed: try again")
        # Likewise, a kept token must not undo another request's replacement or removal of it.
        if before and call.body.token is None and _read_token(call.agent, state, before.value) != server.token:
            raise web.HTTPConflict(text=f"the token of {stack} has just been changed: try again")

        has_new_options = before is not None and before.value.options != options
        approved = before.value.approved if before else ()
        if has_new_options and options.builds:
            approved = ()  # the admin who approved these fork commits may lack the permission to build
        source = GitSource(
            stack=stack,
            options=options,
            token=encrypt(server.token.encode()),
            forge=server.forge,
            known_hosts=server.known_hosts,
            author=call.principal.name,
            changed_at=call.now(),
            since_deployment=max(state.deployments.get(stack, ()), default=0),
            data_from_created=_identify_data_source(state, stack, options),
            approved=approved,
            paused=before.value.paused if before else "",
        )
        call.declare_losses(_list_preview_losses(state, stack) if options.previews is None else [])
        steps = [build_write(source, before), data_key]
        if has_new_options:
            steps += build_cancellations(state, stack, source.changed_at, "the options for Git have changed")

        # Stored keys are kept unless they can no longer be decrypted: the repository and its SOPS files know them.
        keys = state.tables[GIT_KEYS].objects.get(stack)
        if keys is None or vault.is_data_key_missing(state, keys.value.private):
            new_keys = GitKeys(
                stack=stack, deploy_key=deploy_key, age_recipient=recipient, private=encrypt(encode(private))
            )
            steps.append(build_write(new_keys, keys))
        transaction = merge_all(steps, f"{stack} follows {options.url}")
        return transaction.with_preconditions(keys.unchanged_precondition) if keys else transaction

    await call.commit(build)
    await call.catch_up()
    _require_source(call.state, stack)  # raises if the stack was unfollowed meanwhile
    keys = call.state.tables[GIT_KEYS].objects[stack].value
    webhook_path = endpoints.WEBHOOK.path.format(stack=stack)
    return FollowReply.from_sources(
        keys,
        revision=call.revision,
        options=options,
        webhook_path=webhook_path,
        webhook_url=_format_api_url(call.agent, webhook_path),
        webhook_secret=decode(PrivateGitKeys, vault.decrypt(call.state, keys.private)).webhook_secret,
        host_keys=[_format_host_key(line) for line in server.known_hosts.splitlines()],
        forge=server.forge.kind if server.forge else "",
    )


@routes.handle(endpoints.UNFOLLOW)
async def unfollow(call: Call) -> WriteReply:
    """Stop following, and remove the previews. The stack keeps running, and keeps its keys."""
    stack = StackName(call.path["stack"])

    def build(state: ClusterState) -> Transaction:
        steps = [_require_source(state, stack).build_delete()]
        steps += build_cancellations(state, stack, call.now(), f"{call.principal.name} has ended deploys from Git")
        text = f"{stack} is no longer deployed from its repository, whose options and token are deleted."
        losses = [Loss(kind=LossKind.SETTING, subject=stack, text=text), *_list_preview_losses(state, stack)]
        if stack not in state.stacks:  # an existing stack keeps its keys
            steps.append(state.tables[GIT_KEYS].objects[stack].build_delete())
            losses.append(describe_git_keys_loss(stack))
        call.declare_losses(losses)
        return merge_all(steps, f"{stack} no longer follows a repository")

    return await call.commit(build)


@routes.handle(endpoints.PAUSE)
async def pause_following(call: Call) -> WriteReply:
    """Deploy nothing more from Git until it is resumed. A rollout that has begun continues."""
    stack = call.path["stack"]
    author = call.principal.name

    def build(state: ClusterState) -> Transaction:
        steps = [_require_source(state, stack).build_update(paused=f"{author} has paused it")]
        steps += build_cancellations(state, stack, call.now(), f"{author} has paused deploys from Git")
        return merge_all(steps, f"git {stack}: paused")

    return await call.commit(build)


@routes.handle(endpoints.RESUME)
async def resume_following(call: Call) -> WriteReply:
    """Deploy the branch now, even if its commit has been tried, and keep following it."""
    stack = StackName(call.path["stack"])

    def build(state: ClusterState) -> Transaction:
        stored = _require_source(state, stack)
        # The new `changed_at` makes the commit due again, and `since_deployment` disregards the rollbacks so far.
        number = max(state.deployments.get(stack, ()), default=0)
        return stored.build_update(f"git {stack}: resumed", paused="", changed_at=call.now(), since_deployment=number)

    return await call.commit(build)


@routes.handle(endpoints.APPROVE)
async def approve_commit(call: Call[ForkApprovalRequest]) -> WriteReply:
    """Let a fork's commit run as a preview. This approves no risk of a deployment."""
    stack = call.path["stack"]
    commit = call.body.commit

    def build(state: ClusterState) -> Transaction:
        stored = _require_source(state, stack)
        _check_is_not_held(state, stack, commit)
        # The commit may be the caller's own, in a fork, so approving it needs the same right as building it.
        if stored.value.options.previews:
            _check_may_build(call, stack, stored.value.options)
        approved = tuple(dict.fromkeys((commit, *stored.value.approved)))[:APPROVALS_MAX]
        return stored.build_update(f"git {stack}: {commit} is approved", approved=approved)

    return await call.commit(build)


def _check_is_not_held(state: ClusterState, stack: str, commit: str) -> None:
    """Raise `HTTPConflict` for a commit that is held for its risks, which the approval of a fork does not release."""
    for stored in state.deployments.get(StackName(stack), {}).values():
        deployment = stored.value
        if deployment.status is DeploymentStatus.HELD and deployment.commit == commit:
            command = f"swarmlet approve {stack} {deployment.number}"
            raise web.HTTPConflict(text=f"this commit is held for its risks: see '{command}'")


@routes.handle(endpoints.WEBHOOK)
async def receive_webhook(call: Call) -> WriteReply:
    """Read the repository now. The request needs `X-Hub-Signature-256` or `X-Gitlab-Token`; its body means nothing."""
    stack = call.path["stack"]
    state = call.state
    if call.agent.is_worker():
        raise web.HTTPMisdirectedRequest(text=format_voter_hint(call.agent))
    is_valid = False
    if stack in state.tables[GIT_SOURCES].objects:
        encrypted = state.tables[GIT_KEYS].objects[stack].value.private
        secret = decode(PrivateGitKeys, call.agent.vault.decrypt(state, encrypted)).webhook_secret
        with suppress(TimeoutError):
            is_valid = await asyncio.wait_for(_is_signed(call.request, secret), WEBHOOK_TIMEOUT_S)
    if not is_valid:
        raise web.HTTPForbidden(text="the signature is wrong or missing: use the secret from 'swarmlet git connect'")
    await call.agent.get(GitComponent).request_poll(stack)
    return WriteReply(revision=0)


async def _is_signed(request: web.Request, secret: str) -> bool:
    """Return whether a webhook has an HMAC of its body (GitHub, Gitea) or else the secret itself (GitLab)."""
    presented = request.headers.get("X-Gitlab-Token", "")
    expected = secret
    if signature := request.headers.get("X-Hub-Signature-256"):
        digest = hmac.new(secret.encode(), digestmod="sha256")
        async for chunk in request.content.iter_any():  # an anonymous body is never buffered
            digest.update(chunk)
        presented = signature
        expected = f"sha256={digest.hexdigest()}"
    return presented.isascii() and hmac.compare_digest(presented, expected)


def _check_options(call: Call, stack: StackName, options: FollowOptions) -> None:
    """Raise `GitFailed` for options that cannot work, and `HTTPForbidden` for those beyond the caller's rights."""
    previews = options.previews
    clone = call.state.clones.get(stack)
    longest_name = name_preview(stack, 9_999_999) if previews else stack
    # The cluster's own temporary copies of stacks, and previews, cannot follow a repository.
    is_reserved = find_reserved_purpose(stack) or (clone and clone.value.preview_of)
    if is_reserved or not all(re.fullmatch(NAME_PATTERN, name) for name in (stack, longest_name)):
        raise GitFailed(f"{stack!r} is reserved, too long, or not a stack's name: use a-z, 0-9, - and _")
    _check_may_build(call, stack, options)
    check_submodules(options.submodules)
    if options.check and not options.rehearses:
        raise GitFailed("a check runs in a rehearsal", Remedy("rehearse each commit", "options.rehearses", True))
    if previews:
        check_permission(call.principal, Permission.ADMINISTER, name_preview(stack, "*"))
        check_permission(call.principal, Permission.ADMINISTER, previews.data_from or stack)
        if previews.shares_secrets:
            check_permission(call.principal, Permission.ADMINISTER, stack)
        if not call.agent.config.current.ingress.domain:
            raise GitFailed(NO_DOMAIN)
        if previews.lacks_choice_of_secrets:
            raise refuse_missing_choice(stack)
        if previews.sanitizer and not previews.data_from:
            remedy = Remedy("name a stack whose data it copies", "options.previews.data_from")
            raise GitFailed("a preview starts empty, so it needs no sanitizer", remedy)
    if options.ca:
        try:
            create_tls_client_context(options.ca)
        except (OSError, ValueError) as error:
            raise GitFailed(
                "the CA holds no certificate", Remedy("give its certificate in PEM", "options.ca")
            ) from error


def _check_may_build(call: Call, stack: str, options: FollowOptions) -> None:
    """Raise `HTTPForbidden` if the runs would get the permission `build` where the caller lacks it."""
    if options.builds:
        check_permission(call.principal, Permission.BUILD, stack)
    if options.builds and options.previews:
        check_permission(call.principal, Permission.BUILD, name_preview(stack, "*"))


def _identify_data_source(state: ClusterState, stack: StackName, options: FollowOptions) -> int:
    """Return `GitSource.data_from_created`. Raises `AdmissionError` if previews would copy a stack that is absent."""
    data_from = options.previews.data_from if options.previews else None
    if data_from is None or data_from == stack:
        return 0
    return require_stack(state, StackName(data_from)).created


async def _contact_server(
    call: Call[FollowRequest], stack: str, present: GitSource | None, options: FollowOptions
) -> _Server:
    """Check a repository, and find its forge and SSH keys. What is stored is reused only for the same server."""
    request = call.body
    remote = Remote.parse(options.url)
    outbound = call.agent.outbound
    if request.token:
        _check_named_scope(request.options, options)
    elif request.token is None and present is not None and _read_token(call.agent, call.state, present):
        _check_token_scope(present.options, options, request.forge_url)

    token = request.token or ""
    forge = None
    known_hosts = ""
    # For the same URL, keep the trusted SSH keys. Keep the token and the forge too, unless the request has a token.
    if present is not None and present.options.url == options.url:
        known_hosts = present.known_hosts
        if request.token is None:
            token = call.agent.vault.decrypt(call.state, present.token).decode()
            forge = present.forge

    if request.checks_access and remote.scheme != "ssh":  # a deploy key can be added only once it is known
        await check_access(call.agent.get(Sandbox), outbound, stack, options, token)
    if token and forge is None:
        web_address = Remote.parse(request.forge_url or options.url)
        forge = await detect_forge(outbound, web_address, token, options.ca)
    needs_forge = options.previews or request.forge_url or (token and remote.scheme == "ssh")
    if needs_forge and forge is None:
        raise _refuse_missing_forge(has_token=bool(token))
    if remote.scheme == "ssh" and not known_hosts:
        known_hosts = await scan_host_keys(call.agent.get(Sandbox), outbound, remote)
    return _Server(token, forge, known_hosts)


def _refuse_missing_forge(*, has_token: bool) -> GitFailed:
    need = "previews and commit statuses need the forge"
    if not has_token:
        return GitFailed(f"{need}, but there is no token", Remedy("give one that may read the repository", "token"))
    cause = f"{need}, but no GitHub, GitLab or Gitea API accepts the token for that repository"
    return GitFailed(cause, Remedy("check the token, or give the repository's web address", "forge_url"))


def _check_named_scope(changes: OptionChanges, options: FollowOptions) -> None:
    """Raise `GitFailed` if a stored option would decide where a new token goes: another admin may have stored it."""
    if changes.url is None:
        raise GitFailed(
            "a token goes only to a server that you name", Remedy("give the repository's URL too", "options.url")
        )
    if options.submodules and changes.submodules is None:
        remedy = Remedy(
            f"name {', '.join(options.submodules)} again, or give an empty one for none", "options.submodules"
        )
        raise GitFailed("a token goes only to submodules that you name", remedy)
    if options.ca and changes.ca is None:
        remedy = Remedy("give the CA again, or an empty one for none", "options.ca")
        raise GitFailed("a token trusts only a CA that you name", remedy)


def _check_token_scope(stored: FollowOptions, requested: FollowOptions, forge_url: str | None) -> None:
    """Raise `GitFailed` if the stored token would go somewhere new: the caller may not be the one who gave it."""
    if requested.url != stored.url:
        change = "URL"
    elif forge_url is not None:
        change = "web address"
    elif not set(requested.submodules) <= set(stored.submodules):
        change = "submodule"
    elif requested.ca not in ("", stored.ca):
        change = "CA"
    else:
        return
    remedy = Remedy("give it again with the repository's URL, or give an empty one to remove it", "token")
    raise GitFailed(f"the stored token was not given for the new {change}", remedy)


def _read_token(agent: AgentContext, state: ClusterState, source: GitSource) -> str:
    """Return a source's token; empty if it has none, or if its key is missing."""
    if agent.vault.is_data_key_missing(state, source.token):
        return ""
    return agent.vault.decrypt(state, source.token).decode()


def _format_host_key(line: str) -> str:
    """Return the type and the fingerprint of the key in a line of `known_hosts`."""
    _, kind, key = line.split()
    digest = hashlib.sha256(b64decode(key)).digest()
    fingerprint = b64encode(digest).decode().rstrip("=")
    return f"{kind} SHA256:{fingerprint}"


def _format_api_url(agent: AgentContext, path: str) -> str:
    """Return the URL of a path in this node's API; empty if the API listens only on loopback."""
    config = agent.config.current
    address = config.api.listen
    if is_loopback(address.host):
        return ""
    host = address.host
    if is_wildcard(host):
        host = agent.name if is_wildcard(config.address.host) else config.address.host
    return f"https://[{host}]:{address.port}{path}" if ":" in host else f"https://{host}:{address.port}{path}"


def _list_preview_losses(state: ClusterState, stack: StackName) -> list[Loss]:
    """Return the loss of the previews of a stack's pull requests, which are disposable."""
    losses = []
    for name, stored in sorted(state.clones.items()):
        if stored.value.preview_of == stack:
            losses.append(Loss(kind=LossKind.STACK, subject=name, text=f"The preview {name} is deleted with its data."))
    return losses


def _require_source(state: ClusterState, stack: str) -> Versioned[GitSource]:
    if (stored := state.tables[GIT_SOURCES].objects.get(stack)) is None:
        raise NotFound(f"{stack!r} follows no repository: see 'swarmlet git status -A'")
    return stored
