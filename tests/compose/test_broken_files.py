"""Invalid files: each error is one line with the source location, key path, problem and fix."""

import re

import pytest

from swarmlet.compose import ComposeError, parse_stack
from tests.compose.compose_builders import a_file, compose_inputs, parse, parse_error

REMEDY = re.compile(r"\b(write|use an?|remove|set|close|check|split|mount|build|create|rename)\b")

BROKEN_SERVICES = [
    # (keys of the service, part of the message); » marks the expected error location
    ("»prots: []", "services.web.prots: unknown key, write 'ports' instead"),
    ("»colour: blue", "services.web.colour: unknown key, remove it"),
    ("»mem_limt: 5m", "unknown key, write 'mem_limit' instead"),
    ("»volume_from: [db]", "the nearest, 'volumes_from', is not supported by swarmlet (yet) either, mount the same"),
    ("»runtme: x", "unknown key, remove it: the nearest, 'runtime', has no effect either"),
    ("mem_limit: »5k", "5120 bytes are too few"),
    ("networks: [»front]", "the network 'front' is not declared, write 'front:' below 'networks:'"),
    ("»image: other", "the key 'image' is already in line 3"),
    ("user: »1000", "services.web.user: must be a string, not a whole number ('1000'), write it in quotes: \"1000\""),
    ("working_dir: »app", "'app' is not an absolute path"),
    ("read_only: »maybe", "cannot be 'maybe', write true or false"),
    ("command: »{run: it}", "services.web.command: must be a string or a list, not a mapping"),
    ("command: [sleep, »5]", "services.web.command[1]: must be a string"),
    ('command: »"say \'hi"', "has an unclosed quote"),
    ("environment: »DEBUG", "must be a mapping or a list"),
    ("environment:\n  A: »[1]", "services.web.environment.A: must be one value, not a list"),
    ("environment: [»'=x']", "the name '' cannot be used"),
    ("environment:\n  A: »${B", "has no closing brace"),
    ("environment:\n  A: »${B!x}", "is not a valid variable"),
    ("environment:\n  A: »${1}", "is not a valid variable, write $${1} to keep it"),
    ("environment:\n  A: »${B:?the database}", "the variable B is not set: the database, set B"),
    ("env_file: »web.env", "the file web.env is missing"),
    ("env_file:\n  - path: there.env\n    format: »row", "cannot be 'row', write raw"),
    ("labels: [»io.swarmlet.task=x]", "are reserved for swarmlet"),
    ("restart: »sometimes", "cannot be 'sometimes', write always"),
    ("restart: »on-failure:x", "'x' is not a valid number of restarts"),
    ("stop_grace_period: »5", "'5' is not a valid duration, use a number with ms, s, m or h, like 5s"),
    ("cap_add: [»NET_ADMN]", "'NET_ADMN' is not a valid Linux capability, write NET_ADMIN"),
    ("ports: »8080:80", "must be a list, not a string"),
    ("ports:»", "must be a list, not empty"),
    ("ports: [»'53:53/quic']", "'quic' is not a valid protocol, write tcp"),
    ("ports: [»'99999:80']", "'99999' is not a valid port number"),
    ("ports: [»'8000-8001:80-82']", "2 ports are published for 3"),
    ("ports: [»'8001-8000:80-81']", "ends before it begins, write 8000-8001"),
    ("ports: [»'localhost:80:80']", "'localhost' is not a valid IP address"),
    ("ports: [»'1-2000:1-2000']", "more than 1,000 published ports"),
    ("ports: ['80:80', »'80:81']", "port 80 is already published by services.web"),
    ("ports:\n  - »published: 80", "services.web.ports[0]: has no 'target', write 'target: 80'"),
    ("ports:\n  - {target: 80, published: 80, mode: »hots}", "cannot be 'hots', write ingress or host"),
    ("volumes: [»'./data:/data']", "./data is relative and was not sent"),
    ("volumes: [»'data:/data']", "the volume 'data' is not declared, write 'data:' below 'volumes:'"),
    ("volumes: [»'/data:data']", "'data' is not a valid container path"),
    ("volumes: [»'/data:/data:q']", "the option 'q' is not supported"),
    ("volumes:\n  - {type: »bnd, source: /a, target: /b}", "cannot be 'bnd', write bind or volume or tmpfs"),
    ("tmpfs: »/run:mode=rwx", "'rwx' is not a valid file mode, write octal digits"),
    ("healthcheck: {»tset: [CMD, x]}", "unknown key, write 'test' instead"),
    ("healthcheck: {test: »[curl, x]}", "begins with 'curl', write [\"CMD\""),
    ("healthcheck: {test: x, interval: »-1s}", "is not a valid duration"),
    ("healthcheck: {test: x, retries: »1001}", "cannot be 1001, write 0 to 1000"),
    ("x-swarmlet: {»helth: 1}", "services.web.x-swarmlet.helth: unknown key, write 'health' instead"),
    ("x-swarmlet: {health: {http: »{path: /}}}", "has no 'port', write 'port: 8080'"),
    ("x-swarmlet: {health: {»udp: 5}}", "unknown key, write "),
    ("x-swarmlet: {health: {tcp: {port: »0}}}", "cannot be 0, write 1 to 65535"),
    ("deploy: {replicas: »many}", "must be a whole number, not 'many', write 0 to 10000"),
    ("deploy: {replicas: »-1}", "cannot be -1"),
    ("deploy: {mode: global, replicas: »2}", "a global service has one task on every node"),
    ("deploy: {resources: {limits: {memory: »512}}}", "512 bytes are too few"),
    ("deploy: {resources: {limits: {memory: »5 apples}}}", "'5 apples' is not a valid size"),
    ("deploy: {resources: {limits: {cpus: »none}}}", "cannot be 'none', write a number from 0"),
    ("deploy: {»gpus: all}", "services.web.deploy.gpus: unknown key"),
    ("deploy: {update_config: {parallelism: »two}}", "must be a whole number"),
    ("deploy: {update_config: {order: »both}}", "cannot be 'both', write start-first or stop-first"),
    ("deploy: {update_config: {»paralellism: 2}}", "unknown key, "),
    ("deploy: {update_config: {max_failure_ratio: »1.5}}", "write a number from 0 to 1"),
    ("deploy: {rollback_config: {failure_action: »rollback}}", "cannot be 'rollback', write continue or pause"),
    ("deploy: {restart_policy: {condition: »ever}}", "cannot be 'ever', write any or on-failure or none"),
    ("deploy: {placement: {constraints: [»node.role==x]}}", "'x' is not a valid role, write manager (a voter)"),
    (
        "deploy: {placement: {constraints: [»node.disk==x]}}",
        "'node.disk' is not a node attribute, write",
    ),
    (
        "deploy: {placement: {constraints: [»ssd]}}",
        "'ssd' is not a valid constraint, write one like node.labels.disk==ssd",
    ),
    ("deploy: {placement: {max_replicas_per_node: »x}}", "must be a whole number, not 'x', write 0 to"),
    ("platform: »linux/", "'linux/' is not a valid platform, write one like linux/arm64"),
    ("x-swarmlet: {priority: »5000}", "cannot be 5000, write -1000 to 1000"),
    ("x-swarmlet: {placement: {strategy: »tight}}", "cannot be 'tight', write spread or binpack"),
    ("x-swarmlet: {placement: {affinity: [»{per: node}]}}", "must name one thing, write 'service: NAME'"),
    ("x-swarmlet: {placement: {affinity: [{service: »a b}]}}", "'a b' is not a valid service name, write NAME"),
    (
        "x-swarmlet: {placement: {affinity: [»{node: node.id==a, required: true}]}}",
        "is a constraint, write it in deploy.placement.constraints",
    ),
    ("x-swarmlet: »{placement: {affinity: [{service: web}]}}", "cannot have an affinity to itself: remove this"),
    ("x-swarmlet: {tolerations: [{effect: »never}]}", "cannot be 'never', write no-schedule or no-execute"),
    ("x-swarmlet: {tolerations: [»{}]}", "is empty, write 'key: NAME'"),
    ("gpus: [{device_ids: »['0', '0']}]", "requests the same device twice, write each id once"),
    ("gpus: [{device_ids: [»'a b']}]", "'a b' is not a valid device id"),
    ("gpus: [{device_ids: »[]}]", "has no id, write some like '0'"),
    ("gpus: [»{count: 1, device_ids: ['0']}]", "has 'count' and 'device_ids', remove one of them"),
    ("gpus: »some", "must be 'all' or a list, write lines like '- count: 1'"),
    (
        "deploy: {resources: {reservations: {devices: [{capabilities: [gpu], count: »-2}]}}}",
        "cannot be -2, write 1 to 10000",
    ),
    ("deploy: {resources: {reservations: {devices: [»{count: 1}]}}}", "has no 'capabilities', write"),
    (
        "deploy: {placement: {preferences: [{spread: »zone}]}}",
        "'zone' is not a valid node label, write one like node.l",
    ),
    ("scale: »3\ndeploy: {replicas: 2}", "conflicts with deploy.replicas, remove one of the two"),
    ("scale: »3\ndeploy: {mode: global}", "a global service has one task on every node"),
    ("cpus: »2\ndeploy: {resources: {limits: {cpus: 1}}}", "conflicts with deploy.resources.limits.cpus"),
    ("pull_policy: »sometimes", "cannot be 'sometimes', write always, missing or never"),
    ("stop_signal: »SIGBREAK", "'SIGBREAK' is not a valid signal, write one of signal(7)"),
    ("ulimits: {»nofiles: 5}", "unknown ulimit, write nofile"),
    ("ulimits: {nofile: »{soft: 5, hard: 4}}", "the soft limit 5 is above the hard one 4, write at most that"),
    ("ulimits: {nofile: »{soft: 5}}", "has no 'hard', write 'hard: "),
    ("sysctls: [»kernel.panic=1]", "kernel.panic belongs to the node, not to a container: set it on the nodes"),
    ("extra_hosts: [»db]", "'db' has no address, write NAME=ADDRESS"),
    ("extra_hosts: {db: »there}", "'there' is not a valid IP address"),
    ("dns: »resolver", "'resolver' is not a valid IP address"),
    ("dns_search: [»-x]", "'-x' is not a valid host name"),
    ("dns_opt: [»'n d']", "is not a valid resolv.conf(5) option"),
    ("hostname: »web_!", "is not a valid host name"),
    ("network_mode: host\nsysctls: »[net.core.somaxconn=1024]", "net.* would change the node's settings"),
    ("hostname: »web\nuts: host", "cannot be combined with this service's 'uts', remove one of the two"),
    ("network_mode: none\nports: »['80:80']", "cannot be combined with this service's 'network_mode'"),
    ("pid: »service:db", "tasks share no process table with each other (yet)"),
    ("ipc: »hots", "cannot be 'hots', write host or private or shareable"),
    ("devices: [»ttyUSB0]", "'ttyUSB0' is not a valid device path"),
    ("devices: [»'/dev/a:/dev/b:rx']", "are not valid device permissions, write a combination of r, w and m"),
    ("devices: [»nvidia.com/=all]", "is not a valid device path, write an absolute one"),
    ("group_add: [»'a b']", "'a b' is not a valid group, write its name or number"),
    ("security_opt: [»no-new-privilege]", "is not a valid security option, write no-new-privileges"),
    ("security_opt: [»seccomp=profile.json]", "is not a valid profile, write unconfined or a path"),
    ("cpuset: »one", "is not a valid CPU set"),
    ("oom_score_adj: »2000", "cannot be 2000, write -1000 to 1000"),
    ("privileged: »sure", "cannot be 'sure', write true or false"),
    ("logging: {options: {max-size: »big}}", "'big' is not a valid size"),
    ("logging: {»drvier: x}", "unknown key, write 'driver' instead"),
    ("profiles: [»'a b']", "'a b' is not a valid profile name"),
    ("build: {»contxt: .}", "unknown key, write 'context' instead"),
    ("secrets: [»key]", "'key' is not declared, write 'key:' below 'secrets:' at the top level"),
    ("extends: »base", "no service in compose.yaml is called 'base', write the name of one"),
    ("extends: »{file: x.yaml}", "has no 'service', write 'service: base'"),
    ("extends: »{file: x.yaml, service: a}", "the file x.yaml is missing, create it"),
    ("extends: »web", "a cycle of services that extend each other (web → web)"),
    ("depends_on: [»wbe]", "no service of this stack is called 'wbe', write web"),
    ("depends_on: [»web]", "(web → web)"),
    ("depends_on: {web: {condition: »service_completed}}", "service_completed_successfully"),
    ("entrypoint: »!python/object:os.system ls", "has no meaning here, remove it"),
    ('user: »"\\0"', "contains a NUL character"),
]

BROKEN_FILES = [
    # The same, for whole files.
    ("»", "the file is empty, write 'services:'"),
    ("»- web\n", "must be a mapping, not a list"),
    ("»name: shop\n", "has no 'services', write 'services:'"),
    ("»servces: {}\n", "servces: unknown key, write 'services' instead"),
    ("services:»\n", "services: must be a mapping, not empty"),
    ("services: »{}\n", "services: declares no service"),
    ("services:\n  web:»\n", "services.web: must be a mapping, not empty"),
    ("services:\n  web:\n    »restart: always\n", "services.web: has no 'image', write 'image: "),
    ("services:\n  web:\n    restart: always\n    »imgae: x\n", "unknown key, write 'image' instead"),
    ("services:\n  ».Web:\n    image: x\n", "'.Web' is not a valid service name"),
    ("include: [»other.yaml]\nservices: {web: {image: x}}\n", "the file other.yaml is missing, create it"),
    ("include: [»https://x/y.yaml]\nservices: {web: {image: x}}\n", "is not a local file, write the path"),
    ("include: »other.yaml\nservices: {web: {image: x}}\n", "must be a list, not a string"),
    ("include: [»{}]\nservices: {web: {image: x}}\n", "has no 'path', write 'path: other.yaml'"),
    ("services:\n  web: {image: x, ports: [»!reset '80:80']}\n", "belongs before the value of a key, write it there"),
    ("services: {web: {image: x}}\nconfigs:\n  a: »{}\n", "must have one content, write 'file: PATH'"),
    (
        "services: {web: {image: x}}\nconfigs:\n  a: »{file: x, content: y}\n",
        "has more than one content (file, content)",
    ),
    (
        "services: {web: {image: x, configs: [a]}}\nconfigs:\n  a: {file: »x}\n",
        "the file x is missing, create it before you deploy",
    ),
    (
        "services: {web: {image: x}}\nsecrets:\n  a: »{external: true, name: 'other:key'}\n",
        "'other:key' is not a valid secret name",
    ),
    (
        "services: {web: {image: x, secrets: [a]}}\nsecrets:\n  a: {environment: »NO}\n",
        "the variable 'NO' is not set, set it",
    ),
    ("services: {web: {image: x}}\nnetworks:\n  a: {»drvier: x}\n", "networks.a.drvier: unknown key"),
    (
        "services: {web: {image: x}}\nvolumes:\n  a: {external: true, »driver: local}\n",
        "configures an external resource, which already exists",
    ),
    (
        "services: {web: {image: x}}\nnetworks:\n  a: {external: true, »driver: x}\n",
        "configures an external resource, which already exists",
    ),
    ("services:\n  web: {image: x, tmpfs: »'/run:uid=me'}\n", "'uid=me' is not a valid tmpfs option"),
    ("services:\n  web: {image: »'App:1'}\n", "'App' has uppercase letters, which registries reject: write app"),
    ("services:\n  web: {image: »'registry.example/App:1'}\n", "has uppercase letters"),
    ("services:\n  web: {image: »'nginx:'}\n", "has an empty tag (a variable that is not set?)"),
    ("services:\n  web: {image: »'https://registry.example/app'}\n", "write 'registry.example/app'"),
    ("services:\n  web: {image: »'app@sha256:12'}\n", "'sha256:12' is not a valid digest"),
    ("services:\n  web: {build: »'https://example.org/a.git'}\n", "is not a local directory, clone the repository"),
    ("services:\n  web:\n»\timage: x\n", "write spaces for tabs"),
    ("services:\n  web: {image: $»{NAME:-x}}\n", "write quotes around values with {"),
    ("services:\n  web:\n    image: »'x\n", "this quote is never closed"),
    ("services:\n  web: »*nothing\n", "alias *nothing has no finished anchor before it"),
    ("services: &all\n  web: »*all\n", "alias *all has no finished anchor before it"),
    ("services:\n  web:\n    <<: [»1]\n", "only mappings can be merged, this is a whole number"),
    ("services: {web: {image: x}}\n»---\nservices: {}\n", "a second YAML document"),
    ("? »[a]\n: b\n", "a key must be a string, not a list"),
    ("services: {web: {image: »\x01}}\n", "a character that YAML does not allow"),
    ("services: {web: {image: »\ud800}}\n", "a character that YAML does not allow"),
    ("services: {web: {image: x}}\nvolumes:\n  data: {driver: »nfs}\n", "cannot be 'nfs', write local"),
    ("services: {web: {image: x}}\nvolumes:\n  »'a b':\n", "not a valid volume name"),
]


def check(file: str, part: str) -> None:
    """Assert that the file, with its » removed, is rejected with a one-line error at the position of the »."""
    before, mark, after = file.partition("»")
    assert mark
    error = parse_error(before + after, files={"there.env": ""})

    line, column = before.count("\n") + 1, len(before) - before.rfind("\n")
    assert str(error).startswith(f"compose.yaml:{line}:{column}: ")
    assert part in str(error)
    assert REMEDY.search(error.message)
    assert "\n" not in str(error)


@pytest.mark.parametrize(("keys", "part"), BROKEN_SERVICES)
def test_invalid_service_is_reported_at_its_source_location(keys: str, part: str) -> None:
    check(a_file(keys), part)


@pytest.mark.parametrize(("file", "part"), BROKEN_FILES)
def test_invalid_file_is_reported_at_its_source_location(file: str, part: str) -> None:
    check(file, part)


def test_dependency_cycle_is_listed_in_dependency_order() -> None:
    error = parse_error(
        """\
        services:
          c: {image: x, depends_on: [a]}
          a: {image: x, depends_on: [b]}
          b: {image: x, depends_on: [c]}
        """
    )

    assert "(c → a → b → c)" in error.message
    assert (error.place.line, error.key_path) == (2, "services.c.depends_on[0]")


def test_a_port_that_another_service_publishes_is_refused() -> None:
    error = parse_error("services:\n  a: {image: x, ports: ['80:1']}\n  b: {image: x, ports: ['127.0.0.1:80:1']}\n")

    assert (error.place.line, error.message) == (3, "port 80 is already published by services.a, write another number")


def test_first_error_in_the_file_is_reported() -> None:
    error = parse_error(
        """\
        services:
          web:
            image: x
            volumes: [data:/data]
            user: 7
            ports: [80]
        volumes:
          data: {drivre: local}
        """
    )

    assert error.key_path == "services.web.user"


def test_invalid_declaration_is_not_reported_at_its_references() -> None:
    error = parse_error("services:\n  web: {image: x, volumes: ['data:/data']}\nvolumes:\n  data: {drivre: local}\n")

    assert error.key_path == "volumes.data.drivre"


def test_a_bad_name_for_the_stack_is_refused() -> None:
    with pytest.raises(ComposeError, match="'My Shop' is not a valid stack name, write"):
        parse_stack("My Shop", compose_inputs("services: {web: {image: x}}"))


def test_long_user_input_is_truncated_in_messages() -> None:
    assert len(str(parse_error(a_file(f"read_only: {'x' * 5000}")))) < 200


def test_control_characters_are_escaped_in_messages() -> None:
    assert str(parse_error(a_file('"a\\nb\\e[31m": x'))).startswith(
        "compose.yaml:4:5: services.web.a\\nb\\x1b[31m: unknown"
    )
    assert "the file a\\nb is missing" in str(parse_error(a_file('env_file: "a\\nb"')))


def test_env_file_error_names_that_file() -> None:
    error = parse_error(a_file("env_file: web.env"), files={"web.env": "A=1\nB='2\n"})

    assert str(error).startswith("web.env:2:1: B: the quote ' is never closed")


def test_compose_file_errors_come_before_env_file_errors() -> None:
    error = parse_error(a_file("env_file: a.env\nuser: 7"), files={"a.env": "1"})

    assert error.key_path == "services.web.user"


def test_corrected_file_is_accepted() -> None:
    assert parse(a_file("user: '1000'")).spec.services["web"].template.user == "1000"
