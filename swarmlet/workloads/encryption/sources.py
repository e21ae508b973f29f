"""The source of a deployment: its Compose files and variables, encrypted at rest and masked for display."""

import hashlib
import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from contextlib import suppress

from pydantic import Field

from swarmlet.cluster.pki.vault import NoDataKey, SecretUndecryptable, Vault
from swarmlet.model.bundles import Bundle, PathKind
from swarmlet.model.deployments import DEPLOYMENTS, Deployment
from swarmlet.model.frozen import FrozenModel, decode, encode
from swarmlet.model.ids import StackName
from swarmlet.model.redaction import HIDDEN, SOUNDS_SECRET, Redactor, is_reference
from swarmlet.model.repositories import RepositoryPlace
from swarmlet.model.secrets import StateKey
from swarmlet.model.service.container import FileOwnership
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.stack_variables import DeployedVariables, digest_variable
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import TextPlace
from swarmlet.model.written_values import WrittenValues, select_compose_files
from swarmlet.workloads.encryption import state_keys

SOURCE_BYTES_MAX = 256 << 10
"""The largest source that is stored, after compression. It is limited because each deployment stores one."""
MASKED_TEXTS_MAX = 500
"""The most secret values to search for. If there are more, whole files are hidden instead."""
MASKED_CHARACTERS_MIN = 6
"""A shorter secret is masked only where it follows a name like `password`, not wherever it occurs."""
_INLINE_CONTENT_PATTERN = re.compile(
    r"(?m)(?P<key>"
    r"""^(?P<indent> *)["']?content["']?: +"""  # block style: at the start of a line
    r"""|[{,] *["']?content["']?: +"""  # flow style: after a brace or a comma
    r")(?P<content>"
    r"(?(indent).*(?:\n+(?P=indent) .*)*"  # if in block style: the rest of the line, and deeper lines
    r"""|(?:"(?:[^"\\]|\\.)*"|'[^']*'|[^,}]*))"""  # else: a double-quoted, single-quoted or plain scalar
    r")"
)
"""Matches the YAML key `content` of an inline config, and its value.

In block style the value includes the more deeply indented lines below it. In flow style (`{content: …}`) it is one
scalar.
"""
_ASSIGNMENT_PATTERN = re.compile(
    r"""(?m)^[ \t]*(?:export[ \t]+)?(?P<name>[^\s#=:]+)[ \t]*[=:][ \t]*"""
    r"""(?P<value>"(?:[^"\\]|\\[\s\S])*"|'(?:[^'\\]|\\[\s\S])*'|.*)"""
)
"""Matches a variable of an env file or label file. A quoted value may have several lines."""


class ProjectInputs(FrozenModel):
    """The inputs that a deploy read from the client's project directory.

    They are stored so that the stack can later be edited and deployed again without that directory.
    """

    compose_files: tuple[str, ...] = ()
    """The names of the Compose files, in the order in which they are merged."""
    secret_files: dict[str, str] = Field(default_factory=dict)
    secret_variables: dict[str, str] = Field(default_factory=dict)
    """The file or the environment variable that each secret and config was read from, by its id."""
    image_places: dict[str, TextPlace] = Field(default_factory=dict)
    """Where each service's `image` is written, so that an update can change its version."""
    indirect_variables: tuple[str, ...] = ()
    """The variables that had a value which `StackSource.variables` lacks: see `DeployRequest.indirect_variables`."""
    stored_variables: DeployedVariables | None = None
    """None if they are not known."""
    # The remaining fields are copies of the `DeployRequest` fields with the same names.
    folder: str = ""
    repository: RepositoryPlace | None = None
    executables: dict[str, bool] = Field(default_factory=dict)
    owners: dict[str, FileOwnership] = Field(default_factory=dict)
    paths: dict[str, PathKind] = Field(default_factory=dict)
    bundles: dict[str, Bundle] = Field(default_factory=dict, repr=False)
    built: dict[str, str] = Field(default_factory=dict)


class StackSource(FrozenModel):
    """The inputs of a deploy, without the contents of its secrets, configs and mounted directories."""

    files: dict[str, str] = Field(repr=False)
    """By path: the Compose files in the order in which they are merged, then the text files that they refer to."""
    variables: dict[str, str] = Field(default_factory=dict, repr=False)
    profiles: tuple[str, ...] = ()
    secret_texts: tuple[str, ...] = Field(default=(), repr=False)
    """The values to mask for display, such as those of environment variables with names like `PASSWORD`."""
    project: ProjectInputs = ProjectInputs()

    @property
    def compose_files(self) -> dict[str, str]:
        """The Compose files among `files`, including those that others include or extend."""
        first_name = list(self.files)[:1]
        return select_compose_files(self.files, self.project.compose_files or first_name)

    @property
    def supplied_names(self) -> set[str]:
        """The variables to which the request has given a value."""
        names_with_values = {name for name, value in self.variables.items() if value}
        return names_with_values.union(self.project.indirect_variables)

    @property
    def variable_digests(self) -> dict[str, str]:
        """The digest of each variable that the deployment is known to have used, stored or not."""
        deployed = self.project.stored_variables
        return self.supplied_digests | (deployed.digests if deployed else {})

    @property
    def supplied_digests(self) -> dict[str, str]:
        """The digests of the request's own variables."""
        return {name: digest_variable(name, value) for name, value in self.variables.items()}

    def mask(self) -> "StackSource":
        """Return a copy without the values of variables and env files, or anything that looks like a credential."""
        secrets = [text for text in self.secret_texts if len(text.strip()) >= MASKED_CHARACTERS_MIN]
        redactor = Redactor(secrets, reads_settings=True, values_max=MASKED_TEXTS_MAX)

        def mask_text(text: str) -> str:
            # With too many secrets the redactor searches for only some, so nothing is safe to show.
            if not redactor.is_complete:
                return HIDDEN
            without_contents = _INLINE_CONTENT_PATTERN.sub(rf"\g<key>{HIDDEN}", text)
            return redactor.redact(without_contents)

        compose_files = self.compose_files
        files = {}
        for name, text in self.files.items():
            files[name] = mask_text(text) if name in compose_files else _mask_env_file(text)
        variables = {name: value and HIDDEN for name, value in self.variables.items()}
        return StackSource(files=files, variables=variables, profiles=self.profiles)


def describe_source(
    files: Mapping[str, str], variables: Mapping[str, str], profiles: Iterable[str], specs: Collection[ServiceSpec]
) -> StackSource:
    """Build the record of a deploy's files and variables, with the values to mask in them.

    `specs` are the services that were parsed from the files.
    """
    variables = _drop_secret_contents(variables, specs)

    source_lines = set[str]()
    for text in files.values():
        source_lines.update(map(str.strip, text.splitlines()))

    candidates = set(_list_secret_texts(specs, source_lines))
    candidates.update(_list_secret_values(variables))
    # A value like `$PASSWORD` or `/run/secrets/db` only refers to a secret, and need not be masked.
    secret_texts = sorted(text for text in candidates if not is_reference(text))
    return StackSource(
        files=dict(files), variables=variables, profiles=tuple(sorted(profiles)), secret_texts=tuple(secret_texts)
    )


def identify_source(deployment: Deployment) -> str:
    """Return a version string for a deployment's source files.

    It also changes when only a comment in the files changes, which activates no other deployment.
    """
    return f"{deployment.number}-{hashlib.sha256(deployment.source.encode()).hexdigest()[:16]}"


def encrypt_source(state: ClusterState, vault: Vault, key: StateKey, stack: str, source: StackSource) -> str:
    """Return the stored form of a source, or an empty string if it exceeds `SOURCE_BYTES_MAX`."""
    packed = zlib.compress(encode(source))
    if len(packed) > SOURCE_BYTES_MAX:
        return ""
    return b64encode(state_keys.encrypt(state, vault, key, DEPLOYMENTS + stack, packed)).decode()


def decrypt_source(state: ClusterState, vault: Vault, stack: str, text: str) -> StackSource:
    """Return the source for its stored form. Raises `NoDataKey` or `SecretUndecryptable`."""
    packed = state_keys.decrypt(state, vault, DEPLOYMENTS + stack, b64decode(text))
    return decode(StackSource, zlib.decompress(packed))


def load_written_values(
    state: ClusterState, vault: Vault, deployments: Iterable[Deployment], new_texts: Iterable[str] = ()
) -> WrittenValues:
    """Return the values that the deployments' Compose files, and any new ones, spell out.

    A source that is missing or cannot be decrypted here adds nothing, so its values stay hidden.
    """
    texts = list(new_texts)
    for stack, stored_source in {(deployment.stack, deployment.source) for deployment in deployments}:
        if stored_source:
            with suppress(NoDataKey, SecretUndecryptable):
                texts += decrypt_source(state, vault, stack, stored_source).compose_files.values()
    return WrittenValues(texts)


def _mask_env_file(text: str) -> str:
    """Return only the names in an env file or label file. Its comments go too, since they often hold earlier values."""
    lines = [f"{match['name']}={match['value'].strip() and HIDDEN}\n" for match in _ASSIGNMENT_PATTERN.finditer(text)]
    return "".join(lines)


def load_current_source(state: ClusterState, vault: Vault, stack: StackName) -> StackSource:
    """Return the source of a stack's current deployment. It is empty if that is not known."""
    current = state.current_deployment(stack)
    if current is not None and current.value.source:
        with suppress(SecretUndecryptable):  # the key was lost in a restore, and only a deploy can repair the stack
            return decrypt_source(state, vault, stack, current.value.source)
    return StackSource(files={})


def load_deployed_inputs(state: ClusterState, vault: Vault, stack: StackName) -> ProjectInputs:
    """Return what a stack's current deployment has read from its project. It is empty if that is not known."""
    current = state.current_deployment(stack)
    return load_project_inputs(state, vault, current.value) if current else ProjectInputs()


def load_project_inputs(state: ClusterState, vault: Vault, deployment: Deployment) -> ProjectInputs:
    """Return what a deployment has read from its project. It is empty if that is not known."""
    if deployment.source:
        with suppress(SecretUndecryptable):  # its key was lost in a restore
            return decrypt_source(state, vault, deployment.stack, deployment.source).project
    return ProjectInputs()


def _drop_secret_contents(variables: Mapping[str, str], specs: Iterable[ServiceSpec]) -> dict[str, str]:
    """Return the variables without those whose value is the content of a Compose secret.

    Secrets are stored separately, under stronger protection (the data key), and must not be duplicated in the source.
    """
    secret_contents = set()
    environment_values: list[str] = []
    for spec in specs:
        environment_values += spec.template.environment.values()
        for file in spec.template.files:
            if file.secret and file.content:
                secret_contents.add(file.content)
    joined_environments = "\0".join(environment_values)

    stored_variables = {}
    for name, value in variables.items():
        is_secret = value.encode(errors="replace") in secret_contents
        # If the value is also in a service's environment, it is stored there with no better protection. It is then kept
        # here too, because deploying an edited file needs it.
        if not is_secret or value in joined_environments:
            stored_variables[name] = value
    return stored_variables


def _list_secret_texts(specs: Iterable[ServiceSpec], source_lines: Container[str]) -> Iterator[str]:
    """Yield the values to mask: those of settings named like secrets, and the lines of inline configs and secrets.

    A line counts as inline if it is also in `source_lines`, the lines of the files that are stored.
    """
    for spec in specs:
        yield from _list_secret_values(spec.template.environment)
        yield from _list_secret_values(spec.template.labels)
        for _, policy in spec.served_routes:
            yield from _list_secret_values(policy.request_headers)

        for file in spec.template.files:
            for line in file.content.decode(errors="replace").splitlines():
                if line.strip() in source_lines:
                    yield line


def _list_secret_values(settings: Mapping[str, str]) -> list[str]:
    """Return the values whose names suggest a credential, such as `DB_PASSWORD`."""
    return [value for name, value in settings.items() if SOUNDS_SECRET.search(name)]
