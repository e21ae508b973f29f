"""Routes that configure and show followed repositories, and the webhook."""

import asyncio
import hashlib
import hmac
import re
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import suppress

from aiohttp import web

from swarmlet.api.access.forwarding import format_voter_hint
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.git import endpoints
from swarmlet.features.git.component import GitComponent
from swarmlet.features.git.core.credentials import check_submodules
from swarmlet.features.git.core.planning import name_preview
from swarmlet.features.git.core.remotes import GitFailed, Remote
from swarmlet.features.git.core.runs import build_cancellations, list_runs
from swarmlet.features.git.endpoints import ApprovalRequest, FollowDetails, FollowReply, FollowRequest, FollowView
from swarmlet.features.git.forge import detect_forge
from swarmlet.features.git.repository import check_access, generate_keys, scan_host_keys
from swarmlet.features.volumes.component import VolumesComponent
from swarmlet.model.access import Permission
from swarmlet.model.frozen import decode, encode
from swarmlet.model.git import (
    GIT_KEYS,
    GIT_RUNS,
    GIT_SOURCES,
    FollowOptions,
    Forge,
    GitKeys,
    GitRun,
    GitRunState,
    GitSource,
    PrivateGitKeys,
)
from swarmlet.model.ids import NAME_PATTERN, StackName, is_rehearsal, is_test_copy
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.outbound.http import create_tls_client_context
from swarmlet.workloads.admission.clones import check_git_stack_names
from swarmlet.workloads.admission.refusals import require_stack

APPROVALS_MAX = 50
WEBHOOK_TIMEOUT_S = 10.0
routes = Routes()


@routes.view(endpoints.LIST_FOLLOWS)
def list_follows(snapshot: ClusterSnapshot, _call: Call) -> list[FollowView]:
    """List the stacks that follow a repository, and their previews."""
    sources = sorted(snapshot.state.tables[GIT_SOURCES].objects.items())
    return [view for _, stored in sources for view in _build_views(snapshot.state, stored.value)]


@routes.view(endpoints.GET_FOLLOW)
def get_follow(snapshot: ClusterSnapshot, call: Call) -> FollowDetails:
    """Return the repository of a stack or a preview, and the output of its last deploy."""
    state, stack = snapshot.state, call.path["stack"]
    run = state.tables[GIT_RUNS].objects.get(stack)
    source = _require_source(state, run.value.source if run else stack).value
    view = next(view for view in _build_views(state, source) if view.stack == stack)
    keys = state.tables[GIT_KEYS].objects[source.stack].value
    return FollowDetails.from_sources(view, keys, options=source.options, output=run.value.output if run else "")


@routes.handle(endpoints.FOLLOW)
async def follow(call: Call[FollowRequest]) -> FollowReply:
    """Deploy a branch now and after each push. The stack need not exist."""
    stack, options, vault = StackName(call.path["stack"]), call.body.options, call.agent.vault
    await call.catch_up()
    try:
        _check_options(call, stack, options)
        token, forge, known_hosts = await _contact_server(call, stack)
    except GitFailed as error:
        raise web.HTTPUnprocessableEntity(text=str(error)) from error
    deploy_key, recipient, private = await asyncio.to_thread(generate_keys, stack)

    def build(state: ClusterState) -> Transaction:
        check_git_stack_names(state, stack, has_previews=options.previews is not None)
        data_key, encrypt = vault.prepare_encryption(state)
        before, keys = state.tables[GIT_SOURCES].objects.get(stack), state.tables[GIT_KEYS].objects.get(stack)
        approved = before.value.approved if before else ()
        if before and options.builds and options != before.value.options:
            approved = ()  # they may come from an admin who may not build
        source = GitSource(
            stack=stack,
            options=options,
            token=encrypt(token.encode()),
            forge=forge,
            known_hosts=known_hosts,
            author=call.principal.name,
            changed_at=call.agent.take_snapshot().now,
            since_revision=max(state.deployments.get(stack, ()), default=0),
            data_from_created=_identify_data_source(state, stack, options),
            approved=approved,
            paused=before.value.paused if before else "",
        )
        steps = [build_write(source, before), data_key]
        if before and before.value.options != options:
            steps += build_cancellations(state, stack, source.changed_at)
        if keys is None or vault.is_data_key_missing(state, keys.value.private):
            new = GitKeys(stack=stack, deploy_key=deploy_key, age_recipient=recipient, private=encrypt(encode(private)))
            steps.append(build_write(new, keys))
        return merge_all(steps, f"{stack} follows {options.url}").with_preconditions(
            *([keys.unchanged_precondition] if keys else ())
        )

    await call.commit(build)
    await call.catch_up()
    _require_source(call.state, stack)
    keys = call.state.tables[GIT_KEYS].objects[stack].value
    return FollowReply.from_sources(
        keys,
        revision=call.revision,
        webhook_path=endpoints.WEBHOOK.path.format(stack=stack),
        webhook_secret=decode(PrivateGitKeys, vault.decrypt(call.state, keys.private)).webhook_secret,
        host_keys=list(map(_format_host_key, known_hosts.splitlines())),
        forge=forge.kind if forge else "",
    )


@routes.handle(endpoints.UNFOLLOW)
async def unfollow(call: Call) -> WriteReply:
    """Stop following, and remove the previews. The stack keeps running, and keeps its keys."""
    stack = StackName(call.path["stack"])

    def build(state: ClusterState) -> Transaction:
        steps = [_require_source(state, stack).build_delete()]
        steps += build_cancellations(state, stack, call.agent.take_snapshot().now)
        steps += [] if stack in state.stacks else [state.tables[GIT_KEYS].objects[stack].build_delete()]
        return merge_all(steps, f"{stack} no longer follows a repository")

    return await call.commit(build)


@routes.handle(endpoints.PAUSE)
async def pause_following(call: Call) -> WriteReply:
    """Deploy nothing more from Git until it is resumed. A rollout that has begun continues."""
    stack = call.path["stack"]

    def build(state: ClusterState) -> Transaction:
        pause = _require_source(state, stack).build_update(paused=f"{call.principal.name} has paused it")
        cancellations = build_cancellations(state, stack, call.agent.take_snapshot().now)
        return merge_all([pause, *cancellations], f"git {stack}: paused")

    return await call.commit(build)


@routes.handle(endpoints.RESUME)
async def resume_following(call: Call) -> WriteReply:
    """Deploy the branch now, even if its commit has been tried, and keep following it."""
    stack = StackName(call.path["stack"])

    def build(state: ClusterState) -> Transaction:
        now, number = call.agent.take_snapshot().now, max(state.deployments.get(stack, ()), default=0)
        reason = f"git {stack}: resumed"
        return _require_source(state, stack).build_update(reason, paused="", changed_at=now, since_revision=number)

    return await call.commit(build)


@routes.handle(endpoints.APPROVE)
async def approve_commit(call: Call[ApprovalRequest]) -> WriteReply:
    """Let a fork's commit run as a preview, or deploy a commit whose rehearsal found a rollback unsafe."""
    stack, commit = call.path["stack"], call.body.commit

    def build(state: ClusterState) -> Transaction:
        stored = _require_source(state, stack)
        if stored.value.options.previews:  # the commit may be the caller's own, in a fork
            _check_may_build(call, stack, stored.value.options)
        approved = tuple(dict.fromkeys((commit, *stored.value.approved)))[:APPROVALS_MAX]
        return stored.build_update(f"git {stack}: {commit} is approved", approved=approved)

    return await call.commit(build)


@routes.handle(endpoints.WEBHOOK)
async def receive_webhook(call: Call) -> WriteReply:
    """Read the repository now. The request needs `X-Hub-Signature-256` or `X-Gitlab-Token`; its body means nothing."""
    stack, request, state = call.path["stack"], call.request, call.state
    if call.agent.is_worker():
        raise web.HTTPMisdirectedRequest(text=format_voter_hint(call.agent))
    is_valid = False
    if stack in state.tables[GIT_SOURCES].objects:
        encrypted = state.tables[GIT_KEYS].objects[stack].value.private
        secret = decode(PrivateGitKeys, call.agent.vault.decrypt(state, encrypted)).webhook_secret
        with suppress(TimeoutError):
            is_valid = await asyncio.wait_for(_is_signed(request, secret), WEBHOOK_TIMEOUT_S)
    if not is_valid:
        raise web.HTTPForbidden(text="the signature is wrong or missing: use the secret from 'swarmlet stack follow'")
    await call.agent.get(GitComponent).request_poll(stack)
    return WriteReply(revision=0)


async def _is_signed(request: web.Request, secret: str) -> bool:
    given, expected = request.headers.get("X-Gitlab-Token", ""), secret
    if signature := request.headers.get("X-Hub-Signature-256"):
        digest = hmac.new(secret.encode(), digestmod="sha256")
        async for chunk in request.content.iter_any():  # an anonymous body is never buffered
            digest.update(chunk)
        given, expected = signature, f"sha256={digest.hexdigest()}"
    return given.isascii() and hmac.compare_digest(given, expected)


def _check_options(call: Call, stack: StackName, options: FollowOptions) -> None:
    """Raise `GitFailed` for options that cannot work, and `HTTPForbidden` for those beyond the caller's rights."""
    previews, clone = options.previews, call.state.clones.get(stack)
    longest = name_preview(stack, 9_999_999) if previews else stack
    is_reserved = is_rehearsal(stack) or is_test_copy(stack) or (clone and clone.value.preview_of)
    if is_reserved or not all(re.fullmatch(NAME_PATTERN, name) for name in (stack, longest)):
        raise GitFailed(f"{stack!r} is reserved, too long, or not a stack's name: use a-z, 0-9, - and _")
    _check_may_build(call, stack, options)
    check_submodules(options.submodules)
    if options.check and not options.rehearses:
        raise GitFailed("a check runs in a rehearsal: pass --rehearse")
    if previews:
        check_permission(call.principal, Permission.ADMINISTER, name_preview(stack, "*"))
        check_permission(call.principal, Permission.ADMINISTER, previews.data_from or stack)
        if not call.agent.config.current.ingress.domain:
            raise GitFailed("previews need a domain: run 'swarmlet cluster settings set ingress.domain=DOMAIN'")
        if previews.sanitizer and not previews.data_from:
            raise GitFailed("a preview starts empty, so it needs no sanitizer: pass --preview-data STACK")
    try:
        create_tls_client_context(options.ca) if options.ca else None
    except (OSError, ValueError) as error:
        raise GitFailed("the CA file holds no certificate in PEM") from error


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


async def _contact_server(call: Call[FollowRequest], stack: str) -> tuple[str, Forge | None, str]:
    """Return the token, the forge and the SSH host keys. What is stored is reused only for the same server."""
    request, stored = call.body, call.state.tables[GIT_SOURCES].objects.get(stack)
    remote, token, forge, known_hosts = Remote.parse(request.options.url), request.token, None, ""
    if stored and stored.value.options.url == request.options.url:
        known_hosts = stored.value.known_hosts
        if token is None and request.forge_url is None:
            token, forge = call.agent.vault.decrypt(call.state, stored.value.token).decode(), stored.value.forge
            if token:
                _check_token_scope(stored.value.options, request.options)
    if request.checks_access and remote.scheme != "ssh":  # a deploy key can be added only once it is known
        await check_access(call.agent.get(VolumesComponent).store, call.agent.outbound, request.options, token or "")
    if token and forge is None:
        web_address = Remote.parse(request.forge_url or request.options.url)
        forge = await detect_forge(call.agent.outbound, web_address, token, request.options.ca)
    if forge is None and (request.options.previews or request.forge_url or (token and remote.scheme == "ssh")):
        cause = "no GitHub, GitLab or Gitea API accepts the token for that repository" if token else "there is no token"
        raise GitFailed(f"previews and commit statuses need the forge, but {cause}: see --token-stdin and --forge-url")
    if remote.scheme == "ssh" and not known_hosts:
        known_hosts = await scan_host_keys(call.agent.get(VolumesComponent).store, call.agent.outbound, remote)
    return token or "", forge, known_hosts


def _check_token_scope(stored: FollowOptions, requested: FollowOptions) -> None:
    """Raise `GitFailed` if the stored token would go somewhere new: the caller may not be the one who gave it."""
    has_new_submodule = not set(requested.submodules) <= set(stored.submodules)
    has_new_ca = requested.ca not in ("", stored.ca)
    if has_new_submodule or has_new_ca:
        change = "submodule" if has_new_submodule else "CA"
        raise GitFailed(f"the stored token was not given for the new {change}: pass it again with --token-stdin")


def _format_host_key(line: str) -> str:
    _, kind, key = line.split()
    return f"{kind} SHA256:{b64encode(hashlib.sha256(b64decode(key)).digest()).decode().rstrip('=')}"


def _require_source(state: ClusterState, stack: str) -> Versioned[GitSource]:
    if (stored := state.tables[GIT_SOURCES].objects.get(stack)) is None:
        raise NotFound(f"{stack!r} follows no repository: see 'swarmlet stack follows'")
    return stored


def _build_views(state: ClusterState, source: GitSource) -> Iterator[FollowView]:
    runs = {str(stored.value.stack): stored.value for stored in list_runs(state, source.stack)}
    for stack in sorted({source.stack, *runs, *source.waiting}):
        run, waiting = runs.get(stack), "" if source.paused else source.waiting.get(stack, "")
        remarks = [f"the newest commit waits: {waiting}"] if waiting else []
        remarks += (
            [run.summary] if run and run.summary and run.state is not GitRunState.RUNNING and not source.paused else []
        )
        if stack == source.stack:
            remarks = [source.paused, source.problem, *remarks, source.drift and f"differs from Git: {source.drift}"]
        elif run and run.state is GitRunState.FAILED and stack in state.stacks:
            remarks.append("its URL may serve other code than this commit")
        word = "paused" if source.paused else "failing" if source.problem else "waiting" if waiting else ""
        view = FollowView(
            stack=stack,
            source=source.stack,
            repository=source.options.url,
            state=word or _describe_state(state, run),
            remarks=list(filter(None, remarks)),
        )
        yield view.model_copy(update=run.model_dump(include={"ref", "commit", "started_at", "url"}) if run else {})


def _describe_state(state: ClusterState, run: GitRun | None) -> str:
    if run is None:
        return GitRunState.WAITING
    return "expired" if run.state is GitRunState.SUCCEEDED and run.stack not in state.stacks else run.state
