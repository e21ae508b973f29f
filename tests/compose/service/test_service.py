"""Parsing each supported service key into the service spec."""

import pytest

from swarmlet.compose import ComposeError, check_stack
from swarmlet.model.spec import (
    DependencyCondition,
    ImageHealthCheck,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskTemplate,
)
from tests.compose.compose_builders import (
    a_file,
    a_service,
    a_template,
    compose_inputs,
    parse,
    parse_error,
    parse_warnings,
)


def test_service_with_only_an_image_has_default_values() -> None:
    template = TaskTemplate(image="nginx", image_health_check=ImageHealthCheck(enabled=True))

    assert a_service() == ServiceSpec(name="web", template=template)


@pytest.mark.parametrize(
    ("written", "argv"),
    [
        ("[nginx, -g, 'daemon off;']", ("nginx", "-g", "daemon off;")),
        ("sh -c 'echo \"a b\"' x\\ y", ("sh", "-c", 'echo "a b"', "x y")),
        ('sh -c "echo \\$$(date) \\\\$$x"', ("sh", "-c", "echo $(date) \\$x")),
        ("", None),
        ("null", None),
        ("''", ()),
        ("[]", ()),
    ],
)
def test_command_and_entrypoint(written: str, argv: tuple[str, ...] | None) -> None:
    template = a_template(f"command: {written}\nentrypoint: {written}")

    assert template.command == argv
    assert template.entrypoint == argv


@pytest.mark.parametrize(
    ("written", "policy"),
    [
        ("no", RestartPolicy(condition=RestartCondition.NEVER)),
        ("'no'", RestartPolicy(condition=RestartCondition.NEVER)),
        ("always", RestartPolicy(condition=RestartCondition.ALWAYS)),
        ("unless-stopped", RestartPolicy(condition=RestartCondition.ALWAYS)),
        ("on-failure", RestartPolicy(condition=RestartCondition.ON_FAILURE)),
        ("on-failure:3", RestartPolicy(condition=RestartCondition.ON_FAILURE, attempts_max=3)),
    ],
)
def test_restart_values_map_to_restart_policies(written: str, policy: RestartPolicy) -> None:
    assert a_template(f"restart: {written}").restart == policy


@pytest.mark.parametrize(
    "written", ["{A: 1, B: 'x=y', C: true, D: '', E: null, F: null}", "[A=1, B=x=y, C=true, D=, E, F]"]
)
def test_environment_as_mapping_and_as_list(written: str) -> None:
    template = a_template(f"environment: {written}", {"E": "given"})

    assert template.environment == {"A": "1", "B": "x=y", "C": "true", "D": "", "E": "given"}


@pytest.mark.parametrize("written", ["{a: b, c: 1, d: null}", "[a=b, c=1, d]"])
def test_labels_as_mapping_and_as_list(written: str) -> None:
    assert a_template(f"labels: {written}").labels == {"a": "b", "c": "1", "d": ""}


def test_later_env_files_and_environment_take_precedence() -> None:
    template = a_template(
        """\
        env_file:
          - one.env
          - path: two.env
          - {path: three.env, required: false}
        environment: {C: own}
        """,
        files={"one.env": "A=1\nB=1\nC=1", "two.env": "B=2\nC=2"},
    )

    assert template.environment == {"A": "1", "B": "2", "C": "own"}


def test_an_env_file_may_use_what_the_service_and_earlier_files_set() -> None:
    files = {"a.env": "HOST=db\nPORT=1\n", "b.env": "URL=$HOST:$PORT/$NAME\n"}

    environment = a_template("env_file: [a.env, b.env]\nenvironment: {PORT: 5432}", {"NAME": "app"}, files).environment

    assert environment["URL"] == "db:5432/app"


def test_environment_name_without_a_value_unsets_the_variable() -> None:
    files = {"a.env": "PROXY=http://proxy\nA=1\n"}

    assert a_template("env_file: a.env\nenvironment: [PROXY]", files=files).environment == {"A": "1"}


@pytest.mark.parametrize(
    "key",
    [
        *("user", "hostname", "working_dir", "platform", "dns", "restart", "stop_signal", "network_mode", "tmpfs"),
        *("cpuset", "container_name"),
    ],
)
def test_empty_string_is_treated_as_unset(key: str) -> None:
    assert a_service(f"{key}: ${{UNSAID:-}}") == a_service()


@pytest.mark.parametrize(
    "keys",
    ["cpus: '0.000'", "mem_limit: 0", "pids_limit: 0", "shm_size: 0", "cpu_shares: 0", "healthcheck: {retries: 0}"],
)
def test_zero_limit_is_treated_as_unset(keys: str) -> None:
    assert a_service(keys) == a_service()


def test_missing_required_variable_is_reported_once() -> None:
    checked = check_stack("shop", compose_inputs(a_file("environment: ['A=${B:?}']\nports: ['${C:?}:80']")))

    assert [error.key_path for error in checked.errors] == ["services.web.environment[0]", "services.web.ports[0]"]


def test_restart_values_are_accepted_in_restart_policy_with_a_warning() -> None:
    (warning,) = parse_warnings(a_file("deploy: {restart_policy: {condition: always}}"))

    assert "'always' is a value for 'restart', treated as any" in warning


def test_service_names_follow_compose_rules() -> None:
    text = (
        "services:\n  initContainer: {image: a}\n  app.worker: {image: b, depends_on: [_cache]}\n  _cache: {image: c}\n"
    )

    services = parse(text).spec.services

    assert services.keys() == {"initContainer", "app.worker", "_cache"}
    assert services["app.worker"].depends_on.keys() == {"_cache"}


def test_raw_env_file_values_are_literal() -> None:
    file = "# comment\n\nA=\"$HOME\" # x\nB=\nHOST\nNOBODY\nC='$$'\n"

    environment = a_template("env_file: [{path: a.env, format: raw}]", {"HOST": "h"}, {"a.env": file}).environment

    assert environment == {"A": '"$HOME" # x', "B": "", "HOST": "h", "C": "'$$'"}


def test_an_env_files_path_may_hold_variables() -> None:
    assert a_template("env_file: $STAGE.env", {"STAGE": "test"}, {"test.env": "A=1"}).environment == {"A": "1"}


def test_an_unset_variable_in_an_env_file_is_refused_with_its_line() -> None:
    with pytest.raises(ComposeError, match=r"^a\.env:2:1: .* a variable that is not set above"):
        parse(a_file("env_file: a.env"), files={"a.env": "A=1\nB=$NOWHERE\n"})


def test_user_working_dir_capabilities_and_grace_period_are_parsed() -> None:
    template = a_template(
        """\
        user: root:app
        working_dir: /app
        read_only: true
        cap_add: [NET_ADMIN, cap_sys_time, NET_ADMIN]
        cap_drop: [ALL]
        stop_grace_period: 1m30s
        """
    )

    assert template.user == "root:app"
    assert template.working_dir == "/app"
    assert template.read_only
    assert template.cap_add == ("NET_ADMIN", "SYS_TIME")
    assert template.cap_drop == ("ALL",)
    assert template.stop_grace_period_s == 90


def test_deploy_replicas_and_resources_are_parsed() -> None:
    service = a_service(
        """\
        deploy:
          replicas: "6"
          resources:
            limits: {cpus: '0.50', memory: 512m, pids: 100}
            reservations: {cpus: 0.25, memory: 20M}
        """
    )

    assert (service.mode, service.replicas) == (ServiceMode.REPLICATED, 6)
    limits, reservations = service.template.limits, service.template.reservations
    assert (limits.cpus, limits.memory_bytes, limits.pids) == (0.5, 512 * 2**20, 100)
    assert (reservations.cpus, reservations.memory_bytes) == (0.25, 20 * 2**20)


def test_global_mode_is_parsed() -> None:
    assert a_service("deploy: {mode: global}").mode is ServiceMode.GLOBAL


def test_empty_deploy_section_is_treated_as_unset() -> None:
    assert a_service("deploy:") == a_service()


def test_changing_replicas_keeps_the_template_revision() -> None:
    few, many = a_template("deploy: {replicas: 1}"), a_template("deploy: {replicas: 9}")

    assert few.revision() == many.revision()


def test_dependencies_as_list_and_as_mapping() -> None:
    services = parse(
        """\
        services:
          web:
            image: x
            depends_on: [db, cache]
          job:
            image: x
            depends_on:
              db: {condition: service_healthy}
              cache: {condition: service_started, required: true}
              absent: {condition: service_started, required: false}
          cache: {image: x}
          db: {image: x, healthcheck: {test: "true"}}
        """
    ).spec.services

    started, healthy = DependencyCondition.STARTED, DependencyCondition.HEALTHY
    assert services["web"].depends_on == {"db": started, "cache": started}
    assert services["job"].depends_on == {"db": healthy, "cache": started}


def test_service_awaited_for_completion_defaults_to_no_restart() -> None:
    text = """
        services:
          migrate: {image: x}
          seed: {image: x, restart: on-failure}
          web:
            image: x
            depends_on:
              migrate: {condition: service_completed_successfully}
              seed: {condition: service_completed_successfully, required: false, restart: true}
        """
    services = parse(text).spec.services
    assert services["web"].depends_on == {name: DependencyCondition.COMPLETED for name in ("migrate", "seed")}
    assert services["web"].optional_dependencies == services["web"].restarts_with == ("seed",)
    assert services["migrate"].template.restart.condition is RestartCondition.NEVER
    assert services["seed"].template.restart.condition is RestartCondition.ON_FAILURE


def test_waiting_for_completion_of_a_restart_always_service_is_rejected() -> None:
    text = """
        services:
          web: {image: x, depends_on: {db: {condition: service_completed_successfully}}}
          db: {image: x, restart: always}
        """
    error = parse_error(text)
    assert error.key_path == "services.web.depends_on.db"
    assert "db is restarted whenever it exits" in error.message


def test_waiting_for_the_health_of_a_service_without_check_warns() -> None:
    text = "services:\n  a: {image: x, depends_on: {b: {condition: service_healthy}}}\n  b: {image: x}\n"

    assert "unless its image has a health check, b is healthy as soon as it runs" in parse_warnings(text)[0]


def test_version_and_a_deviating_name_are_accepted_with_warnings() -> None:
    first, second = parse_warnings("version: '3'\nname: other\nservices: {web: {image: x}}\n")

    assert first.startswith("compose.yaml:1:1: version: obsolete, remove it")
    assert second.startswith("compose.yaml:2:7: name: the stack is deployed as 'shop', not as 'other'")


def test_matching_stack_name_does_not_warn() -> None:
    assert parse_warnings("name: shop\nservices: {web: {image: x}}\n") == []


def test_yaml_1_1_booleans_are_accepted_with_a_warning() -> None:
    parsed = parse(a_file("read_only: yes"))

    assert parsed.spec.services["web"].template.read_only
    assert "write true" in str(parsed.warnings[0])


def test_pod_name_is_parsed_and_validated() -> None:
    assert a_template("x-swarmlet: {pod: front}").pod == "front"
    assert a_template().pod == ""
    assert "'Front' is not a valid pod name" in parse_error(a_file("x-swarmlet: {pod: Front}")).message


@pytest.mark.parametrize(
    ("keys", "files"),
    [
        ("command: [sh, -c, '$LONG']", {}),
        ("entrypoint: ['$LONG']", {}),
        ("healthcheck: {test: '$LONG'}", {}),
        ("environment: {A: $LONG}", {}),
        ("env_file: a.env", {"a.env": "A=$LONG"}),
    ],
)
def test_argument_over_the_kernel_size_limit_is_rejected(keys: str, files: dict[str, str]) -> None:
    fits, too_long = {"LONG": "é" * (64 * 1024 - 2)}, {"LONG": "é" * (64 * 1024)}

    assert a_template(keys, fits, files)
    error = parse_error(a_file(keys), too_long, files)
    assert "bytes, but an argument or variable is limited to 131,071" in error.message
