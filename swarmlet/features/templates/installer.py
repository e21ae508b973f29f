"""The review and the installation of one template. A dry run and an installation share the review."""

import asyncio
import base64
import secrets
from collections.abc import Iterator, Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from swarmlet.api.call import Call, note_for_audit
from swarmlet.api.schema import RemedyView
from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.errors import escape_unprintable
from swarmlet.features.deployments.plan.inputs import Inputs
from swarmlet.features.deployments.plan.planning import Planner, Step
from swarmlet.features.templates.core import review
from swarmlet.features.templates.core.catalogue import Template, TemplateRefused
from swarmlet.features.templates.core.review import Findings
from swarmlet.features.templates.endpoints import (
    GeneratedView,
    InstallReply,
    InstallRequest,
    NeededExceptionView,
    TemplateSettingView,
    TemplateView,
)
from swarmlet.model.deployments import Deployment, Origin
from swarmlet.model.ids import StackName
from swarmlet.model.redaction import SOUNDS_SECRET
from swarmlet.model.stack_variables import DOMAIN_VARIABLE
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from swarmlet.workloads.encryption.variables import build_variables_change, decrypt_variables

if TYPE_CHECKING:
    from swarmlet.features.templates.core.conversion import Project

PLACEHOLDER = "1"
"""Stands for a missing value, so that the review can already name the policy exceptions."""


class Installer:
    """One request to install a template. Its methods raise `SwarmletError`."""

    def __init__(self, call: Call[InstallRequest], template: Template) -> None:
        self._call = call
        self._template = template
        self._stack = StackName(call.path["stack"])
        review.require_stack_name(self._stack)
        self._stored = decrypt_variables(call.state, call.agent.vault, self._stack)
        self._project: Project

        cluster_domain = call.agent.config.current.ingress.domain
        domain = review.choose_domain(self._stack, call.body.domain, self._stored, cluster_domain)
        self.reply = InstallReply(revision=call.revision, template=TemplateView.from_sources(template), domain=domain)

    async def review(self) -> None:
        """Convert and plan the template, and fill `reply`. Nothing changes."""
        reply = self.reply
        try:
            reply.notes += review.check_stack(self._call.state, self._stack, self._stored, self._template)
            await self._convert()
            review.require_earlier_passwords(self._call.state, self._stack, self._stored, self._project.uses)
            await self._plan()
        except TemplateRefused as error:
            reply.obstacles.append(str(error))
        except AdmissionError as error:
            self._report_refusals(error.refusals)
        reply.notes = [escape_unprintable(note) for note in reply.notes]
        reply.is_ready = not any(self._list_needs())

    async def install(self) -> None:
        """Store the variables, and create the deployment."""
        call = self._call
        if not self.reply.is_ready:
            raise TemplateRefused(f"{self._template.id} cannot be installed: {'; '.join(self._list_needs())}")
        values = self._project.variables | review.describe_installation(self._template, self.reply.domain)

        def store(state: ClusterState) -> Transaction:
            # Another installation may have generated passwords meanwhile, with which a database has started.
            if decrypt_variables(state, call.agent.vault, self._stack) != self._stored:
                raise TemplateRefused(f"the variables of {self._stack} have changed meanwhile: install it again")
            review.check_stack(state, self._stack, self._stored, self._template)
            return build_variables_change(
                state, call.agent.vault, self._stack, values, call.now(), generated=self._project.uses
            )[0]

        await call.commit(store)
        planner = await self._load_planner({})

        async def deploy(state: ClusterState) -> Step:
            return await planner.build_step(self._create_deployment(state), None)

        step = await planner.commit(deploy, partial(note_for_audit, call.request))
        call.revision = step.reply.revision
        await planner.finish(step)
        self.reply.revision = call.revision
        self.reply.deployment = step.reply

    async def _convert(self) -> None:
        # Imported here to save memory on agents that never get a template.
        await asyncio.to_thread(import_module, "swarmlet.features.templates.conversion_process")
        from swarmlet.features.templates.conversion_process import convert_untrusted
        from swarmlet.features.templates.core.variables import Installation, substitute

        call = self._call
        reply = self.reply
        entropy = secrets.token_bytes(32)
        installation = Installation(self._stack, reply.domain, call.body.values, self._stored, entropy, call.now())
        project = self._project = await convert_untrusted(call.principal.name, self._template, installation)

        reply.files = project.files
        reply.urls = [escape_unprintable(url) for url in project.urls]
        reply.notes += project.notes
        for name, uses in project.uses.items():
            reply.generated.append(GeneratedView(name=name, uses=[escape_unprintable(use) for use in uses]))
        for setting in project.settings:
            default = escape_unprintable(substitute(setting.default, {}))
            is_secret = bool(SOUNDS_SECRET.search(setting.name))
            reply.settings.append(TemplateSettingView.from_sources(setting, default=default, is_secret=is_secret))

    async def _plan(self) -> None:
        """Run the same parser, admission and simulation as the plan of any deploy."""
        call = self._call
        reply = self.reply
        placeholders = dict.fromkeys(self._project.missing_variables, PLACEHOLDER)
        planner = await self._load_planner(self._project.variables | placeholders)
        parsed = planner.parsed_stack
        services = parsed.services
        reply.images = {name: escape_unprintable(spec.template.image) for name, spec in services.items()}
        reply.notes += review.describe_ports(parsed.spec)
        # The project also has the services with a profile, which COMPOSE_PROFILES would enable at a later deploy.
        self._report(review.check_hosts(call.state, self._stack, self._project.hosts, call.body.domain))
        reply.obstacles += review.find_shared_names(call.state, self._stack, self._project.global_names)
        if reply.obstacles:
            return

        if self._project.hosts and not call.body.domain and DOMAIN_VARIABLE not in self._stored:
            self._report(review.check_default_domain(reply.domain, call.agent.membership.observed().nodes.values()))
        deployment = self._create_deployment(call.state)
        plan, transaction = await planner.preview(deployment)
        reply.notes += await asyncio.to_thread(review.describe_privileges, parsed.spec)
        if placeholders or reply.obstacles or not call.is_dry_run:
            return
        reply.plan = await call.plan_change(transaction, parsed)
        reply.plan.warnings += plan.warnings
        for service in reply.plan.services:
            if service.problem and not reply.plan.settled:
                reasons = "; ".join([service.problem, *sorted(set(service.per_node.values()))])
                reply.notes.append(f"{service.name} would not start on this cluster: {reasons}.")

    def _report(self, findings: Findings) -> None:
        for obstacle in findings.obstacles:
            self.reply.obstacles.append(str(obstacle))
            if obstacle.attached_remedy and self.reply.remedy is None:
                self.reply.remedy = RemedyView.from_sources(obstacle.attached_remedy)
        self.reply.notes += findings.notes

    def _report_refusals(self, refusals: Sequence[AdmissionRefusal]) -> None:
        reasons_by_command: dict[str, list[str]] = {}
        for refusal in refusals:
            if refusal.allow_command:
                reasons_by_command.setdefault(refusal.allow_command, []).append(review.describe_violation(refusal))
            elif not any(setting.is_missing for setting in self.reply.settings):  # or a placeholder may be the cause
                self.reply.obstacles.append(str(refusal))
        for command, reasons in reasons_by_command.items():
            self.reply.exceptions.append(NeededExceptionView(reasons=reasons, command=escape_unprintable(command)))

    def _list_needs(self) -> Iterator[str]:
        yield from self.reply.obstacles
        for setting in self.reply.settings:
            if setting.is_missing:
                yield f"it needs a value for {setting.name}"
        for exception in self.reply.exceptions:
            yield f"it needs a policy exception, which an admin grants with '{exception.command}'"

    async def _load_planner(self, variables: dict[str, str]) -> Planner:
        (filename, compose), *other_files = self._project.files.items()
        contents = {f"./{path}": base64.b64encode(text.encode()).decode() for path, text in other_files}
        request = DeployRequest(filename=filename, compose=compose, contents=contents, variables=variables)
        return await Planner.load(self._call.agent, self._stack, Inputs(request, {}, self._call.principal))

    def _create_deployment(self, state: ClusterState) -> Deployment:
        template = self._template
        deployment = create_deployment(state, self._stack, self._call.principal.name, self._call.now())
        fields = {
            "origin": Origin.TEMPLATE,
            "commit": template.commit,
            "message": f"Install the template {template.id}",
        }
        return deployment.model_copy(update=fields)
