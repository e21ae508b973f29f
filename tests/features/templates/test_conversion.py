"""Both formats keep their meaning: random values, addresses, settings, files and volumes."""

import base64
import hmac
import json
import re

import pytest

from swarmlet.features.templates.core.catalogue import TemplateRefused
from swarmlet.features.templates.core.conversion import Project
from tests.features.templates.template_builders import (
    DOMAIN,
    a_coolify_template,
    a_dokploy_template,
    a_service,
    convert,
    parse,
    read_environment,
)

VALUE = a_service("environment: {VALUE: $VALUE}")


def list_routes(project: Project) -> set[tuple[str, str, str, int]]:
    routes = set()
    for name, service in parse(project).services.items():
        routes |= {(name, route.host, route.path, route.port) for route in service.ingress}
    return routes


def read_files(project: Project) -> dict[str, str]:
    files = parse(project).services["web"].template.files
    return {file.target: base64.b64decode(file.content_base64).decode() for file in files}


def list_missing(project: Project) -> list[str]:
    return [setting.name for setting in project.settings if setting.is_missing]


def verify_token(token: str, key: str) -> dict[str, object]:
    message, _, signature = token.rpartition(".")
    assert base64.urlsafe_b64decode(signature + "==") == hmac.digest(key.encode(), message.encode(), "sha256")
    return dict(json.loads(base64.urlsafe_b64decode(message.partition(".")[2] + "==")))


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("PASSWORD_A", "[A-Za-z0-9]{32}"),
        ("PASSWORD_64_A", "[A-Za-z0-9]{64}"),
        ("PASSWORD_MY_OWN_DB", "[A-Za-z0-9]{32}"),
        ("PASSWORD_0_A", "[A-Za-z0-9]{16}"),
        ("PASSWORDWITHSYMBOLS_64_A", r"[A-Z][a-z][0-9][-_.!*][\w.!*-]{60}"),
        ("BASE64_128_A", "[A-Za-z0-9]{128}"),
        ("REALBASE64_A", "[A-Za-z0-9+/]{43}="),
        ("HEX_64_A", "[0-9a-f]{64}"),
        ("USER_A", "[a-z]{16}"),
    ],
)
def test_coolifys_random_values_have_their_form(name: str, pattern: str) -> None:
    template = a_coolify_template(a_service(f"environment: [A=$SERVICE_{name}, B=$SERVICE_{name}]"))

    environment = read_environment(convert(template))

    assert re.fullmatch(pattern, environment["A"]) and environment["B"] == environment["A"]
    assert read_environment(convert(template, entropy=b"2"))["A"] != environment["A"]


@pytest.mark.parametrize(
    ("generator", "pattern"),
    [
        ("password", "[a-z0-9]{16}"),
        ("password:32", "[a-z0-9]{32}"),
        *((f"password:{length}", "[a-z0-9]{16}") for length in ("0", "1", "-5", "x", "")),
        ("base64", "[A-Za-z0-9+/]{43}="),
        ("base64:1", "[A-Za-z0-9+/]{22}=="),
        ("hash:0", "[0-9a-f]{16}"),
        ("jwt:32", "[0-9a-f]{64}"),
        ("jwt:0", "[0-9a-f]{16}"),
        ("jwt", r"[\w-]+\.[\w-]+\.[\w-]{43}"),
        ("uuid", "[0-9a-f-]{14}4[0-9a-f-]{21}"),
        ("username", "[a-z]{16}"),
        ("randomPort", "2[0-9]{4}"),
    ],
)
def test_dokploys_random_values_have_their_form(generator: str, pattern: str) -> None:
    template = a_dokploy_template(VALUE, f'[variables]\na = "${{{generator}}}"\n[config.env]\nVALUE = "${{a}}"')

    project = convert(template)

    value = read_environment(project)["VALUE"]
    assert re.fullmatch(pattern, value) and value not in project.files["compose.yaml"]
    assert read_environment(convert(template, entropy=b"2"))["VALUE"] != value


def test_dokploys_variables_are_shared_and_its_generators_are_not() -> None:
    manifest = """
        [variables]
        password = "${password:20}"
        key = "${base64:32}"
        [config]
        env = ["# note", "A=${password}", "B='${password}'", "C=${hash}:${hash}", "KEY=base64:${key}", "D=${A} # x"]
    """
    template = a_dokploy_template(a_service("env_file: .env"), manifest)

    project = convert(template)

    environment = read_environment(project)
    assert environment["A"] == environment["B"] == environment["D"] and len(environment["A"]) == 20
    assert len(set(environment["C"].split(":"))) == 2
    assert read_environment(convert(template, stored=project.variables, entropy=b"2")) == environment


def test_tokens_are_signed_with_the_key_that_the_stack_has_stored() -> None:
    manifest = """
        [variables]
        key = "${password:32}"
        claims = '{"role": "anon", "exp": ${timestamps:2030-01-01T00:00:00Z}}'
        [config.env]
        VALUE = "${jwt:key:claims}"
    """
    coolify = a_coolify_template(a_service("environment: [VALUE=$SERVICE_SUPABASESERVICE_KEY]"))
    stored = {"TEMPLATE_RANDOM_KEY": "stored", "TEMPLATE_RANDOM_PASSWORD_JWT": "stored"}

    claims = verify_token(
        read_environment(convert(a_dokploy_template(VALUE, manifest), stored=stored))["VALUE"], "stored"
    )

    assert (claims["role"], claims["exp"]) == ("anon", 1_893_456_000)
    assert verify_token(read_environment(convert(coolify, stored=stored))["VALUE"], "stored")["role"] == "service_role"


def test_coolifys_addresses_become_routes() -> None:
    compose = """
        # port: 3000
        services:
          api: {image: a, environment: [SERVICE_URL_API_9000=/v1, SERVICE_FQDN_ADMIN_9001]}
          web:
            image: a
            environment: [SERVICE_URL_WEB_3000, URL=$SERVICE_URL_WEB_3000, API=$SERVICE_URL_API, HOST=$SERVICE_FQDN_WEB]
    """

    project = convert(a_coolify_template(compose))

    assert read_environment(project) == {"URL": f"https://{DOMAIN}", "API": f"https://api.{DOMAIN}/v1", "HOST": DOMAIN}
    assert list_routes(project) == {
        ("web", DOMAIN, "/", 3000),
        ("api", f"api.{DOMAIN}", "/v1", 9000),
        ("api", f"admin.{DOMAIN}", "/", 9001),
    }


def test_dokploys_domains_become_routes_with_https() -> None:
    manifest = """
        [variables]
        main_domain = "${domain}"
        [config]
        env = ["VALUE=http://${main_domain}/a http://api-${main_domain} http://${main_domain}:81 ${email}"]
        domains = [
          {serviceName = "web", port = 81, host = "api-${main_domain}"},
          {serviceName = "web", port = 8_000, host = "${main_domain}"},
        ]
    """

    project = convert(a_dokploy_template(VALUE, manifest))

    assert list_routes(project) == {("web", DOMAIN, "/", 8000), ("web", f"web.{DOMAIN}", "/", 81)}
    expected = f"https://{DOMAIN}/a https://web.{DOMAIN} http://{DOMAIN}:81 admin@{DOMAIN}"
    assert read_environment(project)["VALUE"] == expected


def test_coolify_shares_defaults_and_gives_scripts_their_variables() -> None:
    keys = """environment: ["A=${NAME:-shop}", "B=$NAME", "C=${SIZE:?4}"], command: 'echo $$SERVICE_PASSWORD_A'"""

    environment = read_environment(convert(a_coolify_template(a_service(keys))))

    assert len(environment.pop("SERVICE_PASSWORD_A")) == 32
    assert environment == {"A": "shop", "B": "shop", "C": "4"}


def test_a_given_value_is_stored_and_stays() -> None:
    template = a_coolify_template()

    project = convert(template, given={"TITLE": "a $ecret"})

    assert read_environment(project)["TITLE"] == "a $ecret" and "ecret" not in project.files["compose.yaml"]
    assert convert(template, stored=project.variables, entropy=b"2") == project
    with pytest.raises(TemplateRefused, match="has another value for TITLE"):
        convert(template, given={"TITLE": "other"}, stored=project.variables)
    with pytest.raises(TemplateRefused, match="has no setting 'TITEL'"):
        convert(template, given={"TITEL": "other"})


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ('environment: ["A=${KEY:?}"]', "KEY"),
        ("environment: [A=$ADMIN_PASSWORD]", "ADMIN_PASSWORD"),
        ("environment: [POSTGRES_PASSWORD]", "POSTGRES_PASSWORD"),
        ("environment: [POSTGRES_PASSWORD=$SERVICE_UNKNOWN_A]", "SERVICE_UNKNOWN_A"),
        ("command: 'serve --key $SERVICE_SECRET_A'", "SERVICE_SECRET_A"),
        ("volumes: ['$MEDIA:/media']", "MEDIA"),
    ],
)
def test_a_needed_value_or_an_unset_password_is_asked_for(keys: str, name: str) -> None:
    for template in (a_coolify_template(a_service(keys)), a_dokploy_template(a_service(keys))):
        assert list_missing(convert(template)) == [name]
        answered = convert(template, given={name: "/srv"})
        assert not list_missing(answered) and "/srv" in parse(answered).services["web"].model_dump_json()


@pytest.mark.parametrize(
    "manifest",
    [
        '[config.env]\nDB_PASSWORD = "${randomText}"',
        '[variables]\na = "${randomText}"\n[[config.mounts]]\nfilePath = "a"\ncontent = "${a}"',
    ],
)
def test_an_unknown_generator_is_asked_for(manifest: str) -> None:
    template = a_dokploy_template(a_service("env_file: .env"), manifest)

    assert list_missing(convert(template)) == ["RANDOMTEXT"]


def test_an_unknown_generator_in_a_file_does_not_become_the_password() -> None:
    manifest = '[[config.mounts]]\nfilePath = "a"\ncontent = "password = ${randomText}"'

    project = convert(a_dokploy_template(a_service("volumes: ['../files/a:/a']"), manifest))

    assert read_files(project) == {"/a": f"password = {project.variables['TEMPLATE_RANDOM_WEB_PASSWORD']}"}


def test_a_file_with_a_password_is_completed_only_when_it_is_deployed() -> None:
    manifest = """
        [variables]
        key = "${password}"
        [[config.mounts]]
        filePath = "/conf/secret.ini"
        content = "key=${key} $HOME ${HOME}"
        [[config.mounts]]
        filePath = "conf/start.sh"
        content = "#!/bin/sh $1"
    """

    project = convert(a_dokploy_template(a_service("volumes: ['../files/conf:/etc/app']"), manifest))

    key = project.variables["TEMPLATE_RANDOM_KEY"]
    assert read_files(project) == {
        "/etc/app/secret.ini": f"key={key} $HOME ${{HOME}}",
        "/etc/app/start.sh": "#!/bin/sh $1",
    }
    assert project.files["files/conf-start.sh"] == "#!/bin/sh $1" and key not in "".join(project.files.values())


def test_relative_directories_become_volumes_that_nest_as_before() -> None:
    compose = "services: {web: {image: a, volumes: ['./data:/data']}, db: {image: a, volumes: ['./data/db:/db']}}"

    services = parse(convert(a_coolify_template(compose))).services

    assert {mount.target: mount.source for mount in services["web"].template.mounts} == {
        "/data": "app_data",
        "/data/db": "app_data-db",
    }
    assert [mount.source for mount in services["db"].template.mounts] == ["app_data-db"]


@pytest.mark.parametrize(
    ("mount", "source"),
    [
        ("/root/backups:/data", "app_backups"),
        ("/home/ubuntu/notes/data:/data", "app_notes-data"),
        ("/root:/data", "/root"),
        ("/root/.docker:/data:ro", "/root/.docker"),
        ("${MEDIA}:/data", "/home/me/media"),
    ],
)
def test_a_data_directory_in_the_home_of_the_templates_author_becomes_a_volume(mount: str, source: str) -> None:
    given = {"MEDIA": "/home/me/media"} if "MEDIA" in mount else {}

    project = convert(a_coolify_template(a_service(f"volumes: ['{mount}']")), given)

    assert [mount.source for mount in parse(project).services["web"].template.mounts] == [source]


def test_replicas_share_their_volumes_as_under_docker() -> None:
    project = convert(a_dokploy_template(a_service("volumes: ['cache:/cache'], deploy: {replicas: 3}")))

    assert "volume_mode: shared" in project.files["compose.yaml"]


def test_a_password_that_dokploy_would_not_pass_on_is_used_anyway() -> None:
    template = a_dokploy_template(
        a_service("environment: [A=$DB_PASSWORD]"), '[variables]\ndb_password = "${password}"'
    )

    assert len(read_environment(convert(template))["A"]) == 16


def test_only_ports_with_a_number_on_the_host_are_published() -> None:
    project = convert(a_dokploy_template(a_service("ports: [5432, 22222:22, {target: 80}]")))

    assert [port.published for port in parse(project).services["web"].template.ports] == [22222]


def test_the_header_names_origin_commit_and_licence() -> None:
    template = a_coolify_template().model_copy(update={"commit": "a" * 40, "licence": "MIT License"})

    header = convert(template).files["compose.yaml"].partition("\n\n")[0]

    assert f"# Origin: {template.source}\n# Commit: {'a' * 40}\n# Licence: MIT License\n" in header


@pytest.mark.parametrize("generator", ["timestamp", "randomPort"])
def test_a_time_or_a_port_is_not_taken_as_a_password(generator: str) -> None:
    template = a_dokploy_template(a_service("env_file: .env"), f'[config.env]\nDB_PASSWORD = "${{{generator}}}"')

    assert list_missing(convert(template)) == ["WEB_DB_PASSWORD"]


def test_dokploys_domain_generator_is_the_host_of_the_route_that_uses_it() -> None:
    manifest = """
        [variables]
        url = "https://${domain}"
        [config]
        env = ["VALUE=${url}"]
        domains = [{serviceName = "web", port = 80, host = "${domain}"}]
    """

    assert read_environment(convert(a_dokploy_template(VALUE, manifest)))["VALUE"] == f"https://{DOMAIN}"


def test_an_address_without_a_route_is_stated() -> None:
    keys = "environment: [SERVICE_FQDN_MY-WEB_3000, 'HOST=${SERVICE_FQDN_MY-WEB_3000}']"

    assert convert(a_coolify_template(a_service(keys))).notes == [
        f"The template uses these host names, but has no route for them: my.{DOMAIN}."
    ]


def test_files_that_may_not_work_are_stated() -> None:
    keys = """
      volumes: ['./a.yml:/a.yml', './conf.d:/conf.d', './data:/data', 'named:/b.c',
        {type: bind, source: ./a.db, target: /a.db, content: ''}]
    """

    directories, empty_files, _ = convert(a_coolify_template(a_service(keys))).notes

    assert directories.endswith("become empty directories: /a.yml.")
    assert empty_files.endswith("cannot write them: /a.db.")


def test_a_service_with_a_profile_is_stated() -> None:
    template = a_coolify_template("services: {web: {image: a}, debug: {image: a, profiles: [dev]}}")

    assert convert(template).notes[0].endswith("neither deployed nor checked against the policy: debug.")


def test_coolifys_mode_after_a_target_is_no_part_of_the_path() -> None:
    keys = "volumes: [{type: bind, source: ./users.yml, target: '/users.yml:ro', content: ada}]"

    assert read_files(convert(a_coolify_template(a_service(keys)))) == {"/users.yml": "ada"}


def test_an_address_gets_its_port_from_a_later_declaration() -> None:
    keys = "environment: [SERVICE_FQDN_WEB, SERVICE_FQDN_WEB_3000, SERVICE_URL_WEB]"

    assert list_routes(convert(a_coolify_template(a_service(keys)))) == {("web", DOMAIN, "/", 3000)}


def test_a_guessed_port_is_stated() -> None:
    (note,) = convert(a_coolify_template(a_service("environment: [SERVICE_URL_WEB]"))).notes

    assert note.endswith("go to port 80: web.")
