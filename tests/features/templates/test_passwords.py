"""No template is installed with a password that its catalogue publishes, or with an empty one."""

import base64
import re

import pytest

from swarmlet.features.templates.core.conversion import Project
from tests.features.templates.template_builders import (
    a_coolify_template,
    a_dokploy_template,
    a_service,
    convert,
    parse,
    read_environment,
)

ROUTE = '[[config.domains]]\nserviceName = "web"\nport = 80\nhost = "${domain}"\n'
HASH = "$2y$10$" + "a" * 53
SIGNED_TOKEN = "eyJhbGciOiJIUzI1NiJ9.eyJyb2xlIjoiYW5vbiJ9.c2lnbmF0dXJl"


def install(keys: str, rest: str = "", manifest: str = "", **given: str) -> Project:
    return convert(a_dokploy_template(a_service(keys, rest), manifest + "\n" + ROUTE), given)


def with_file(content: str, name: str = "app.conf", **given: str) -> Project:
    manifest = f"[[config.mounts]]\nfilePath = '{name}'\ncontent = '''{content}'''"
    return install(f"volumes: ['../files/{name}:/{name}']", manifest=manifest, **given)


def list_missing(project: Project) -> list[str]:
    return [setting.name for setting in project.settings if setting.is_missing]


def read_file(project: Project) -> str:
    (file,) = parse(project).services["web"].template.files
    return file.content.decode()


@pytest.mark.parametrize(
    ("name", "published", "form"),
    [
        ("ZITADEL_FIRSTINSTANCE_ORG_HUMAN_PASSWORD", "AdminPassword123!", r"[A-Z][a-z][0-9][-_.!*].{28}"),
        ("LANGFLOW_SUPERUSER_PASSWORD", "changepassword", r"\w{32}"),
        ("GEOSERVER_ADMIN_PASSWORD", "geoserver_secure", r"\w{32}"),
        ("NEXTAUTH_SECRET", "your_secure_key", r"\w{32}"),
        ("LLDAP_LDAP_ADMIN_PW", "admin", r"\w{32}"),
        ("ACCESS_CODE", "lobe66", r"\w{32}"),
        ("ADMIN_TOKEN", "Pa$$Sw0rd", r".{32}"),
        ("VAULT_ENC_KEY", "exactly16letters", r"\w{16}"),
        ("CREDS_KEY", "f3" * 32, r"[0-9a-f]{64}"),
        ("APP_KEY", "base64:" + base64.b64encode(b"k" * 32).decode(), r"base64:\w{43}="),
        ("NEO4J_AUTH", "neo4j/sesame", r"neo4j/\w{32}"),
    ],
)
def test_published_password_is_replaced_by_a_random_one_of_its_form(name: str, published: str, form: str) -> None:
    project = install(f"environment: {{{name}: '{published}'}}")

    value = read_environment(project)[name]
    assert re.fullmatch(form, value) and value != published
    assert list_missing(project) == [] and value not in project.files["compose.yaml"]


DATABASE = """
  db:
    image: mariadb:11
    environment: {MARIADB_USER: shop, MARIADB_PASSWORD: shop, MARIADB_DATABASE: shop}
    healthcheck: {test: [CMD, mariadb-admin, ping, -ushop, -pshop]}
"""


def test_client_and_server_get_the_same_password_and_keep_their_names() -> None:
    project = install("environment: {DATABASE_URL: 'mysql://shop:shop@db/shop'}", DATABASE)

    (password,) = project.variables.values()
    assert read_environment(project) == {"DATABASE_URL": f"mysql://shop:{password}@db/shop"}
    assert list(read_environment(project, "db").values()) == ["shop", password, "shop"]
    check = parse(project).services["db"].template.health_check
    assert check and check.probe.model_dump()["argv"][-2:] == ("-ushop", f"-p{password}")


def test_given_value_of_a_setting_also_reaches_the_places_that_repeat_its_default() -> None:
    keys = "environment: {DB_PASSWORD: '${DB_PASSWORD:-shop}'}"

    project = install(keys, DATABASE, DB_PASSWORD="mine")

    assert read_environment(project)["DB_PASSWORD"] == read_environment(project, "db")["MARIADB_PASSWORD"] == "mine"


def test_literal_password_becomes_a_setting_and_a_generated_one_stays() -> None:
    template = a_coolify_template(a_service("environment: [SERVICE_URL_WEB_80, ADMIN_PASSWORD=admin]"))
    project = convert(template)

    assert read_environment(convert(template, {"WEB_ADMIN_PASSWORD": "mine"})) == {"ADMIN_PASSWORD": "mine"}
    assert convert(template, stored=project.variables, entropy=b"2") == project


@pytest.mark.parametrize(
    "command",
    ["'serve --admin-password sesame'", "[serve, --password, sesame]", "'serve --token=sesame -v'"],
)
def test_password_in_a_command_is_replaced(command: str) -> None:
    project = install(f"command: {command}")

    (password,) = project.variables.values()
    arguments = " ".join(parse(project).services["web"].template.command or ())
    assert arguments == command.strip("'[]").replace(",", "").replace("sesame", password)


@pytest.mark.parametrize(
    "content",
    [
        "admin_password = sesame\n",
        '{"users": [{"name": "ann", "password": "sesame"}]}',
        "auth:\n  secret: sesame # change it\n",
        "<password>sesame</password>",
        "CREATE USER ann IDENTIFIED BY 'sesame';",
    ],
)
def test_password_in_a_file_is_replaced(content: str) -> None:
    project = with_file(content)

    (password,) = project.variables.values()
    assert read_file(project) == content.replace("sesame", password) and list(project.files) == ["compose.yaml"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("app.conf", "# password = example\npassword_file = /run/a\nmqtt_password = ''\nuse_token = yes\nkey: name\n"),
        ("app.py", "SECRET_KEY = os.getenv('SECRET_KEY')\nlogin(password=given)\n"),
        ("init.sql", "ALTER USER a WITH PASSWORD :'given';\n"),
        ("start.sh", "PASSWORD=$given\n"),
    ],
)
def test_file_without_a_password_is_left_alone(name: str, content: str) -> None:
    project = with_file(content, name)

    assert (read_file(project), project.variables, list_missing(project)) == (content, {}, [])


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ("environment: {ADMIN_PASSWORD: ''}", ["ADMIN_PASSWORD"]),
        ("environment: {ADMIN_PASSWORD: '${UNUSUAL:-}'}", ["UNUSUAL"]),
        ("environment: {UNUSUAL: '${ADMIN_PASSWORD:-}'}", ["ADMIN_PASSWORD"]),
        ("environment: [ADMIN_TOKEN, NOTES_API_KEY=, UI_AUTH=]", ["ADMIN_TOKEN", "NOTES_API_KEY", "UI_AUTH"]),
        ("command: 'serve --password ${UNUSUAL:-} --verbose'", ["WEB_PASSWORD"]),
        ("command: [serve, --requirepass, '']", ["WEB_REQUIREPASS"]),
        ("environment: {UNUSUAL: changeme}", ["WEB_UNUSUAL"]),
        ("environment: {UNUSUAL: h1ZpilcYLYRdWp7Nk8X1M1kBPiUi8rdjz9}", ["WEB_UNUSUAL"]),
        (f"environment: {{ANON: {SIGNED_TOKEN}, JWT_SECRET: published}}", ["WEB_ANON", "WEB_JWT_SECRET"]),
        ("environment: {DB_PASSWORD: builtin}", ["WEB_DB_PASSWORD"]),
    ],
)
def test_password_that_cannot_be_generated_needs_a_value(keys: str, names: list[str]) -> None:
    assert list_missing(install(keys)) == names

    answered = install(keys, **dict.fromkeys(names, "chosen"))
    assert list_missing(answered) == [] and "chosen" in parse(answered).services["web"].model_dump_json()
    assert list_missing(install(keys, **dict.fromkeys(names, ""))) == []


@pytest.mark.parametrize(
    ("content", "name"), [(f"password: {HASH}\n", "WEB_PASSWORD_HASH"), ('admin_password = ""\n', "WEB_ADMIN_PASSWORD")]
)
def test_hash_or_empty_password_in_a_file_needs_a_value(content: str, name: str) -> None:
    assert list_missing(with_file(content)) == [name]
    assert "chosen" in read_file(with_file(content, **{name: "chosen"}))


def test_credentials_for_other_parties_are_left_alone() -> None:
    environment = {"SMTP_PASSWORD": "", "TMDB_API_KEY": "", "OPENAI_API_KEY": "user_provided", "SHOW_PASSWORD": "true"}

    project = install(f"environment: {environment}")

    assert (read_environment(project), list_missing(project)) == (environment, [])
