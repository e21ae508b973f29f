"""Migrate a stack from swarmlet (the source) to Kubernetes, so that only one side ever accepts clients' writes.

1. While the source runs: copy the images and secrets, bind the claims, and try the copy and the workloads' pods.
2. Lock the source's volumes, which stops their tasks, and copy them.
3. Start the workloads in the order of `depends_on`, without their entry points (the objects that admit clients).
4. Commit, stop the source's schedules, and apply the entry points.

A failure before the commit stops the workloads and unlocks the source. After the commit, there is no rollback.
The record and the lock change only by compare-and-swap. Once a second `migrate` has taken over, the first can
therefore neither commit nor unlock.
"""

import secrets
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from swarmlet.api.common_endpoints import LIST_SERVICES
from swarmlet.api.queries import StackQuery
from swarmlet.api.schema.stacks import ServiceSelection
from swarmlet.cli.output import ProgressPrinter, print_warnings
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.images.client.protocol import retry
from swarmlet.features.kubernetes.commands.migration.core import objects
from swarmlet.features.kubernetes.commands.migration.core.objects import CLAIM, WORKLOAD_KINDS, Object, name_of
from swarmlet.features.kubernetes.commands.migration.core.plan import (
    Lock,
    Plan,
    Record,
    choose_lock,
    find_foreign_objects,
    find_ingress_problems,
    find_problems,
    is_source_unchanged,
    stamp_of,
)
from swarmlet.features.kubernetes.commands.migration.images import check_registry, copy_image
from swarmlet.features.kubernetes.commands.migration.programs import Kubectl
from swarmlet.features.kubernetes.commands.migration.target import (
    RecordStore,
    delete_workloads,
    start_in_order,
    start_temporary_pods,
)
from swarmlet.features.kubernetes.commands.migration.volumes import VolumeCopier
from swarmlet.features.kubernetes.endpoints import EXPORT_KUBERNETES, ExportQuery
from swarmlet.features.projects.commands.bundle_transfers import download_bundle
from swarmlet.features.secrets.client import reveal_secret
from swarmlet.features.secrets.endpoints import CONFIGS, SECRETS
from swarmlet.features.stacks.endpoints import LIST_JOBS, STOP_STACK
from swarmlet.features.volumes.endpoints import LIST_VOLUMES, SET_VOLUME_LOCK
from swarmlet.features.volumes.schema import VolumeLockRequest
from swarmlet.model.frozen import FieldOf
from swarmlet.model.kubernetes import ExportedFile, ExportOptions
from swarmlet.model.warnings import WarningKind, WarningText

STABLE_S = 10.0
"""A container without a probe is ready until it crashes, so the workloads must stay ready for this long."""


class MigrationOptions(NamedTuple):
    """The user's choices."""

    export: ExportOptions
    skipped_volumes: Collection[str]
    copy_image: str
    timeout_s: float


class Migration:
    """One run of a stack's migration."""

    def __init__(self, client: ApiClient, kubectl: Kubectl, stack: str, options: MigrationOptions) -> None:
        """Examine both clusters without changing them. Raises `SwarmletError` with the reasons not to go on."""
        self._client = client
        self._kubectl = kubectl
        self._stack = stack
        self._options = options
        self._record_store = RecordStore(kubectl, stack)
        self._run_id = secrets.token_hex(4)
        self._progress = ProgressPrinter()
        self.plan = self._make_plan()
        self._record = self.plan.record
        self._documents = [objects.mark_owner(document, self._record.id) for document in self.plan.export.documents]
        if not self._record.is_committed:
            check_registry(options.export.registry)
            # Let Kubernetes validate the new objects now, before anything is changed. Pod Security and quotas
            # judge only pods, and not the workloads that create them.
            new_documents = [document for document in self._documents if name_of(document) not in self.plan.existing]
            kubectl.apply([*new_documents, *self._build_copiers(), *self._build_trial_pods()], "--dry-run=server")

    def run(self) -> None:
        """Carry out the steps that are left. Raises `SwarmletError`."""
        self._progress = ProgressPrinter()  # a new one, so that its timers start now and not with the planning
        if not self._record.is_committed:
            lock = choose_lock(self.plan, self._run_id)

            # Take over the migration, and record each claim that this or an earlier attempt may fill with data.
            claims = {copy.claim for copy in self.plan.copies}
            for name in self._record.claims:
                still_exists = f"{CLAIM.lower()}/{name}" in self.plan.existing
                if still_exists:
                    claims.add(name)
            self._update_record(run=self._run_id, claims=sorted(claims))
            try:
                self._start_and_commit(lock)
            except BaseException:
                self._roll_back(lock)
                raise

        # Only a committed migration admits clients, through Ingresses, published Services and the like.
        if not self._record.is_complete:
            # A lock stops only the jobs that have volumes. The others would do their work on both sides.
            if self.plan.scheduled_jobs:
                selection = ServiceSelection(services=list(self.plan.scheduled_jobs))
                retry(lambda: self._client.call(STOP_STACK, self._stack, body=selection))
            self._apply_unless_foreign(filter(objects.is_entry_point, self._documents))
            self._update_record(is_complete=True)

    def _make_plan(self) -> Plan:
        """Read both clusters' state and return the plan. Raises `ActionFailed` if the migration cannot proceed."""
        kubectl = self._kubectl
        source = self._client.latest  # the swarmlet cluster's API
        namespace = self._kubectl.namespace
        kubectl.run(f"reach Kubernetes at {kubectl.server}", "get", "--raw=/api", "--request-timeout=20s")
        if not kubectl.get("namespace", namespace):
            raise ActionFailed("NoNamespace", f"no such namespace: run 'kubectl create namespace {namespace}'")

        export = source.call(EXPORT_KUBERNETES, self._stack, query=ExportQuery(**dict(self._options.export)))
        if not export.documents:
            raise ActionFailed("CannotMigrate", f"the export is empty: see 'swarmlet kubernetes export {self._stack}'")
        record = self._record_store.read() or Record(id=secrets.token_hex(6))
        volumes = {volume.name: volume for volume in source.call(LIST_VOLUMES, query=StackQuery(stack=self._stack))}

        # PriorityClasses are cluster-wide and are named after their value, so an existing one is reused unchanged.
        existing = {}
        existing_priority_classes = set()
        for document in kubectl.get(*map(name_of, export.documents)):
            if document["kind"] == "PriorityClass":
                existing_priority_classes.add(name_of(document))
            else:
                existing[name_of(document)] = document
        export.documents = [
            document for document in export.documents if name_of(document) not in existing_priority_classes
        ]

        services = source.call(LIST_SERVICES, query=StackQuery(stack=self._stack))
        jobs = source.call(LIST_JOBS, query=StackQuery(stack=self._stack))
        scheduled_jobs = [job.name for job in jobs if job.schedule and not job.is_stopped]
        plan = Plan(export, volumes, self._options.skipped_volumes, record, existing, services, scheduled_jobs)
        has_claims = any(document["kind"] == CLAIM for document in export.documents)
        storage_classes = kubectl.get("storageclasses") if has_claims else []
        problems = list(find_problems(plan, storage_classes))
        has_ingresses = any(document["kind"] == "Ingress" for document in export.documents)
        if has_ingresses and not record.is_committed:
            problems += self._check_ingress()
        if problems:
            raise ActionFailed("CannotMigrate", "\n".join(problems))
        return plan

    def _check_ingress(self) -> list[str]:
        """Return the reasons why the Ingresses would serve nobody, which would show only after the commit."""
        options = self._options.export
        ingress_classes = self._kubectl.get("ingressclasses")
        if not ingress_classes:  # some controllers, such as GKE's, work without one
            text = "Kubernetes has no IngressClass: without an ingress controller, the routes will not be served"
            _warn(WarningKind.NO_INGRESS_CLASS.describe(text))
        problems = list(find_ingress_problems(options.ingress_class, ingress_classes))
        issuer = options.certificate_issuer
        if issuer and not self._kubectl.get("clusterissuers.cert-manager.io", issuer):
            problems.append(f"Kubernetes has no ClusterIssuer '{issuer}': see 'kubectl get clusterissuers'")
        return problems

    def _start_and_commit(self, lock: Lock) -> None:
        """Copy the images and data, start the workloads in Kubernetes, and commit once they are ready."""
        plan = self.plan
        kubectl = self._kubectl
        timeout_s = self._options.timeout_s

        # First do the steps that need no downtime. If an earlier attempt has left the volumes locked, take over its
        # lock.
        if plan.current_lock:
            self._set_lock(str(lock), expected=plan.current_lock)
        for image in plan.export.images:
            copy_image(self._client, image, self._progress)
        # Rewriting the record fails if another `kubernetes migrate` has taken over meanwhile. That keeps this run from
        # deleting the other run's workloads, which may be serving clients.
        self._update_record()
        delete_workloads(kubectl, self._record.id, timeout_s)
        self._apply_prerequisites()

        if plan.volumes:
            self._copy_volumes(lock)

        # The workloads may modify the copied data. Record that first, so that a later attempt keeps a backup of the
        # data instead of deleting it. A stamp identifies the version of the volume that was copied.
        stamps = {stamp_of(copy.volume, lock) for copy in plan.copies}
        self._update_record(started=sorted(stamps.union(self._record.started)))
        start_in_order(kubectl, plan.export.workloads, self._apply_workloads, self._progress, timeout_s, STABLE_S)

        # Commit only if nobody has changed the source's images or volumes since they were copied.
        source = self._client.latest  # the swarmlet cluster's API
        export_query = ExportQuery(**dict(self._options.export))
        export = retry(lambda: source.call(EXPORT_KUBERNETES, self._stack, query=export_query))
        volumes = retry(lambda: source.call(LIST_VOLUMES, query=StackQuery(stack=self._stack)))
        if not is_source_unchanged(plan, lock, export, volumes):
            raise ActionFailed("SourceChanged", "another command has changed the stack or its volumes: repeat this one")
        self._update_record(is_committed=True)

    def _apply_workloads(self, names: Sequence[str]) -> None:
        """Apply the named workloads, unless another `kubernetes migrate` has taken over meanwhile."""
        self._update_record()
        self._apply_unless_foreign(document for document in self._documents if name_of(document) in names)

    def _apply_unless_foreign(self, documents: Iterable[Object]) -> None:
        """Apply objects, or raise `ActionFailed` if someone else has created one of them since the plan was made."""
        requested = list(documents)
        # Before the commit, check the objects of later steps too, so that a conflict is found while a rollback is still
        # possible.
        documents_to_check = requested if self._record.is_committed else self._documents
        names = list(map(name_of, documents_to_check))
        if names and (problems := list(find_foreign_objects(self._kubectl.get(*names), self._record))):
            raise ActionFailed("CannotMigrate", "\n".join(problems))
        self._kubectl.apply(requested)

    def _apply_prerequisites(self) -> None:
        """Apply the objects that neither start pods nor admit clients, such as Secrets, ConfigMaps and claims."""
        contents = self._read_file_contents()

        # Claims are immutable, and an earlier attempt's unbound claim may name the wrong StorageClass. So unbound
        # claims are deleted and created again, while bound claims are left as they are.
        claims = self._kubectl.get("pvc", f"--selector={objects.OWNER_LABEL}={self._record.id}")
        bound_names = {name_of(claim) for claim in claims if objects.is_bound(claim)}
        unbound_claims = [claim for claim in claims if name_of(claim) not in bound_names]
        self._kubectl.send("delete the unbound claims", unbound_claims, "delete")

        prerequisites = []
        for document in self._documents:
            comes_later = document["kind"] in WORKLOAD_KINDS or objects.is_entry_point(document)
            if not comes_later and name_of(document) not in bound_names:
                prerequisites.append(objects.fill_files(document, contents))
        self._apply_unless_foreign(prerequisites)

    def _read_file_contents(self) -> dict[ExportedFile, bytes]:
        """Fetch the mounted secrets and configs from the source, each only once."""
        files = self.plan.export.files
        apis = {api.kind: api for api in (SECRETS, CONFIGS)}
        sources = {(file.source_kind, file.source) for file in files}
        values = {}
        for kind, name in sources:
            values[kind, name] = reveal_secret(self._client, apis[kind], name)

        # A file with a path is part of a bundle (an uploaded directory), and its source holds only the bundle's index.
        indexes = {file.source: values[file.source_kind, file.source] for file in files if file.path}
        bundles = {}
        for source, index in indexes.items():
            bundles[source] = download_bundle(self._client, index)

        contents = {}
        for file in files:
            contents[file] = bundles[file.source][file.path] if file.path else values[file.source_kind, file.source]
        return contents

    def _copy_volumes(self, lock: Lock) -> None:
        """Try everything that needs no downtime, lock the source's volumes, and copy each volume into its claim."""
        kubectl = self._kubectl
        pods = self._build_copiers()
        pod_by_claim = {}
        for pod in pods:
            for claim in objects.claims_of(pod["spec"]):
                pod_by_claim[claim] = name_of(pod)

        # No other pod may use a claim whose data is about to be replaced.
        for other_pod in kubectl.get("pods"):
            used_claims = objects.claims_of(other_pod["spec"]) & pod_by_claim.keys()
            if used_claims:
                message = f"{name_of(other_pod)} uses the claim {min(used_claims)}: delete that pod"
                raise ActionFailed("ClaimInUse", message)

        # The pods start and the claims are examined before the lock, so that a failure there causes no downtime.
        start_temporary_pods(kubectl, pods, self._progress, self._options.timeout_s)
        copiers = []
        for copy in self.plan.copies:
            copier = VolumeCopier(kubectl, pod_by_claim[copy.claim], copy, lock, self._record)
            copier.check_claim()
            copiers.append(copier)
        trial_pods = self._build_trial_pods()
        start_temporary_pods(kubectl, trial_pods, self._progress, self._options.timeout_s)
        kubectl.send("delete the trial pods", trial_pods, "delete")

        # The downtime begins here, unless this run has already taken over the lock of an earlier attempt.
        has_taken_over_lock = bool(self.plan.current_lock)
        self._set_lock(str(lock), expected=str(lock) if has_taken_over_lock else "")
        self._progress.update(f"{self._stack}: the volumes are locked")
        for copier in copiers:
            copier.copy(self._client, self._progress, self.plan.previous_run)
        kubectl.send("delete the copying pods", pods, "delete")

    def _build_copiers(self) -> list[Object]:
        """Build the temporary pods that receive the volumes' data, labelled as belonging to this migration."""
        claims = [copy.claim for copy in self.plan.copies]
        pods = objects.build_copiers(self._documents, claims, self._options.copy_image, self._run_id)
        return [objects.mark_owner(pod, self._record.id) for pod in pods]

    def _build_trial_pods(self) -> list[Object]:
        """Build the temporary pods that show whether the workloads can run."""
        is_downtime_ahead = self.plan.volumes and not self.plan.current_lock
        if not is_downtime_ahead:
            return []
        pods = objects.build_trial_pods(self._documents, self._options.copy_image, self._run_id)
        return [objects.mark_owner(pod, self._record.id) for pod in pods]

    def _roll_back(self, lock: Lock) -> None:
        """Stop the workloads and unlock the source, unless the migration may be committed or was taken over."""
        # The source may be unlocked only if the migration is certainly not committed. This first value applies if the
        # stored record cannot be read: a commit that was attempted then counts as successful.
        may_unlock = not self._record.is_committed
        try:
            _warn(WarningKind.MIGRATION_ROLLING_BACK.describe("rolling back"))
            stored_record = self._record_store.read()
            if stored_record and (stored_record.is_committed or stored_record.run != self._run_id):
                # The migration is committed, or another run has taken over, so its workloads must stay. Unlocking after
                # a takeover is safe, because it succeeds only while the lock is still this run's.
                may_unlock = not stored_record.is_committed
            else:
                # This write changes the record's version, so that a commit request that is still in flight fails.
                self._update_record(run="", is_committed=False)
                may_unlock = True
                delete_workloads(self._kubectl, self._record.id, self._options.timeout_s)
        except SwarmletError as error:
            _warn(
                WarningKind.MIGRATION_LEFT_PODS.describe(
                    f"pods may be left in Kubernetes, which the next attempt deletes: {error}"
                )
            )
        finally:
            try:
                if may_unlock:
                    self._set_lock("", expected=str(lock))
            except SwarmletError as error:
                _warn(WarningKind.MIGRATION_NOT_UNLOCKED.describe(f"the volumes were not unlocked: {error}"))

    def _set_lock(self, lock: str, expected: str) -> None:
        """Set the lock token of the source's volumes if it is `expected` now. An empty token means unlocked."""
        retry(
            lambda: self._client.call(
                SET_VOLUME_LOCK, self._stack, body=VolumeLockRequest(lock=lock, expected=expected)
            )
        )

    def _update_record(self, **changes: FieldOf[Record]) -> None:
        """Change and store the progress record. Fails if another command has written the record meanwhile."""
        self._record = self._record.model_copy(update=changes)
        self._record_store.write(self._record)


def _warn(message: WarningText) -> None:
    with suppress(OSError):  # the terminal may be gone
        print_warnings(message)
