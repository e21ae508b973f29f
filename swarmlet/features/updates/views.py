"""Builds the API representation of a stack's updates."""

from collections.abc import Iterator

from swarmlet.features.updates.core import gaps, policy
from swarmlet.features.updates.core.candidates import Candidate, Group, find_unmatched
from swarmlet.features.updates.core.fixes import list_fixes
from swarmlet.features.updates.core.watches import get_watch
from swarmlet.features.updates.endpoints import UpdateStatus, UpdateView
from swarmlet.model.deployments import Deployment, DeploymentStatus, find_undone
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.image_versions import classify_update
from swarmlet.model.maintenance_window import parse_window
from swarmlet.model.quantities import format_duration, format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.node.config.settings import UpdateSettings
from swarmlet.workloads.admission.policies.vulnerabilities import get_scan
from swarmlet.workloads.controllers.census import list_services


class UpdateViews:
    """The rows of one stack at one time."""

    def __init__(self, state: ClusterState, stack: StackName, settings: UpdateSettings, now: float) -> None:
        self._state = state
        self._stack = stack
        self._settings = settings
        self._now = now

    def list_open(self, group: Group) -> Iterator[UpdateView]:
        """Yield a group's newest update of each kind, any other that is scheduled or tried, and what is unknown."""
        automatic = policy.list_automatic(self._state, self._stack, group)
        next_automatic = policy.choose_automatic(self._state, self._stack, [group], self._now - self._settings.delay)
        scheduled = next_automatic or min(reversed(automatic), key=lambda candidate: candidate.seen_at, default=None)
        newest = group.list_newest()
        for candidate in group.candidates:
            view = self._describe(candidate, is_automatic=candidate in automatic, is_next=candidate == scheduled)
            view.remark = view.remark or _describe_opt_out(group, candidate)
            is_under_way = view.status in (UpdateStatus.DEPLOYING, UpdateStatus.HELD)
            if candidate in newest or candidate == scheduled or is_under_way:
                yield view

        yield from self._list_pre_releases(group)

        if change := find_unmatched(self._state, group):
            image = change.member.image
            yield UpdateView(
                stack=self._stack,
                services=[change.member.name],
                repository=image.repository,
                current=image.tag,
                target=change.image.tag,
                kind=classify_update(image.tag, change.image.tag),
                seen_at=change.sighting.seen_at,
                status=UpdateStatus.AVAILABLE,
                remark=f"{format_name_list(group.names)} move together, and not all of their images have this version",
            )

        for member in group.members:
            watch = get_watch(self._state, member.image.repository)
            # The check that has found an update also covers the service once it runs that.
            checked_tags = {*watch.followed_tags, *(sighting.tag for sighting in watch.sightings)}
            if watch.problem or member.image.tag not in checked_tags:
                yield UpdateView(
                    stack=self._stack,
                    services=group.names,
                    repository=member.image.repository,
                    current=member.image.tag,
                    status=UpdateStatus.UNKNOWN,
                    remark=watch.problem or "its registry has not been asked yet",
                )
                return

    def list_unfollowed(self) -> Iterator[UpdateView]:
        """Yield a row for each service whose image cannot be compared with a registry."""
        for service in list_services(self._state, self._stack):
            remark = gaps.describe_unfollowed(self._state, service)
            image = ImageReference.parse(service.spec.template.image)
            if remark:
                yield UpdateView(
                    stack=self._stack,
                    services=[service.spec.name],
                    repository=image.repository if image else "",
                    current=image.effective_tag if image else "",
                    status=UpdateStatus.UNKNOWN,
                    remark=remark,
                )

    def list_done(self) -> Iterator[UpdateView]:
        """Yield the updates in the stack's history that became healthy and were not undone, the latest first."""
        activated = self._state.list_activated_deployments(self._stack)
        undone_numbers = find_undone(activated)
        for deployment in reversed(activated):
            if deployment.status is DeploymentStatus.HEALTHY and deployment.number not in undone_numbers:
                yield from self._describe_done(deployment)

    def _list_pre_releases(self, group: Group) -> Iterator[UpdateView]:
        """Yield a group's newest pre-release, and any other that is being tried."""
        for candidate in group.pre_releases:
            view = self._describe(candidate, is_automatic=False, is_next=False)
            channel = candidate.passed_channel
            assert channel is not None
            advice = view.remark or f"--to {view.target} takes it"
            view.remark = f"pre-release, since {channel.tag} is {channel.version}: {advice}"
            if candidate == group.pre_releases[-1] or view.status in (UpdateStatus.DEPLOYING, UpdateStatus.HELD):
                yield view

    def _describe_done(self, deployment: Deployment) -> Iterator[UpdateView]:
        for images in dict.fromkeys((update.old, update.new) for update in deployment.updates):
            updates = [update for update in deployment.updates if (update.old, update.new) == images]
            old, new = map(ImageReference.parse, images)
            assert old is not None and new is not None
            yield UpdateView(
                stack=self._stack,
                services=[update.service for update in updates],
                repository=new.repository,
                current=old.tag,
                target=new.tag,
                kind=classify_update(old.tag, new.tag),
                images={update.service: update.new for update in updates},
                fixes=list(updates[0].fixes) or None,
                status=UpdateStatus.DONE,
                deployment=deployment.number,
                remark=f"{format_duration(round(self._now - deployment.ended_at))} ago",
            )

    def _describe(self, candidate: Candidate, *, is_automatic: bool, is_next: bool) -> UpdateView:
        state = self._state
        first_change = candidate.changes[0]
        images = {change.member.name: change.new_name for change in candidate.changes}
        scans = [get_scan(state, image) for image in images.values()]
        obstacle = policy.find_obstacle(state, self._stack, candidate)
        view = UpdateView(
            stack=self._stack,
            services=list(images),
            repository=first_change.image.repository,
            current=first_change.member.image.tag,
            target=first_change.image.tag,
            kind=candidate.kind,
            images=images,
            built_at=first_change.sighting.built_at or 0.0,
            seen_at=candidate.seen_at,
            fixes=self._list_fixes(candidate),
            is_scanning=any(scan is not None and bool(scan.requested_by) for scan in scans),
            status=UpdateStatus.AVAILABLE,
            can_apply=not obstacle,
            remark=obstacle,
        )
        number = policy.find_attempt(state, self._stack, candidate)
        if number is not None:
            self._add_attempt(view, number)
        elif is_automatic and is_next:
            view.status = UpdateStatus.SCHEDULED
            view.remark = self._describe_wait(candidate)
        return view

    def _list_fixes(self, candidate: Candidate) -> list[str] | None:
        fixes: list[str] = []
        for change in candidate.changes:
            change_fixes = list_fixes(self._state, change, self._now)
            if change_fixes is None:
                return None
            fixes += change_fixes
        return list(dict.fromkeys(fixes))

    def _add_attempt(self, view: UpdateView, number: int) -> None:
        """Give a row the status of the deployment that has had its image."""
        stored = self._state.deployments.get(self._stack, {}).get(number)
        status = stored.value.status if stored else None
        view.deployment = number
        if status is DeploymentStatus.HELD:
            view.status = UpdateStatus.HELD
            view.remark = f"see 'swarmlet approve {self._stack} {number}'"
        elif stored and stored.value.ripe_at and not stored.value.status.is_outcome:
            view.status = UpdateStatus.SCHEDULED
            view.remark = f"deployment {number} is tried on clones first"
        elif status is not None and not status.is_outcome:
            view.status = UpdateStatus.DEPLOYING
            view.remark = f"deployment {number} is {status}"
        else:
            view.status = UpdateStatus.FAILED if status and status.is_failure else UpdateStatus.SKIPPED
            outcome = "undone" if status is DeploymentStatus.HEALTHY else status or "not kept"
            view.remark = f"deployment {number}: {outcome}; it is not tried again by itself"

    def _describe_wait(self, candidate: Candidate) -> str:
        remaining_s = candidate.seen_at + self._settings.delay - self._now
        zone = parse_window(self._settings.window).zone.key
        window = f"in the window {self._settings.window.removesuffix(f' {zone}')} {zone}"
        if remaining_s > 0:
            return f"after {format_duration(round(remaining_s))}, {window}"
        problem = policy.get_stack_updates(self._state, self._stack).problem
        reason = problem or policy.find_reason_to_wait(self._state, self._stack)
        return f"postponed: {reason}" if reason else window


def _describe_opt_out(group: Group, candidate: Candidate) -> str:
    """Return a remark if some services of a group would take an update by themselves, but others keep them back."""
    names = []
    for member in group.members:
        if member.auto_update is None or member.auto_update.rank < candidate.kind.rank:
            names.append(member.name)
    if len(names) in (0, len(group.members)):
        return ""
    return f"not automatic, because of the auto_update of {format_name_list(names)}"
