"""Random Compose projects, for comparisons with Docker Compose and with the output of `config`.

A case is one service with the files that it needs. All its names start with the case's name, so that many cases can be
packed into one project. Each case is reproducible from its kind and number.
"""

import json
from base64 import b64encode
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from posixpath import normpath
from random import Random

from swarmlet.compose import CachingLookup, ComposeInputs, ComposeSource
from tests.compose.compose_builders import a_project_without_content

FILES = ("compose.yaml", "second.yaml", "third.yaml")
VARIABLES = {"S": "set", "E": "", "D": "a$S ${E}", "N": "010", "Q": "'x\" #y"}
"""`U` is unset."""
PROFILES = frozenset({"on"})
SHARED = """\
networks: {front: {}, back: {}}
volumes: {data: {}, logs: {}}
secrets: {one: {file: ./one.txt}, two: {file: ./two.txt}}
configs: {one: {content: first}, two: {content: second}}
"""
SHARED_FILES = {"one.txt": "1", "two.txt": "2", "a.env": "A=a\nF=a\n", "b.env": "A=b\nG=${F}b\n"}
DEPENDENCIES = "  db: {image: db, healthcheck: {test: x}}\n  queue: {image: queue}\n"


@dataclass
class Case:
    name: str
    services: dict[str, str] = field(default_factory=dict)
    """The lines below `services`, by file."""
    anchors: str = ""
    include: str = ""
    files: dict[str, str] = field(default_factory=dict)

    def add(self, file: str, keys: Sequence[str], suffix: str = "", tag: str = "") -> None:
        lines = "".join(f"    {key}\n" for key in keys)
        self.services[file] = self.services.get(file, "") + f"  {self.name}{suffix}: {tag}\n{lines}"


def project_files(cases: Sequence[Case]) -> dict[str, str]:
    """Return the files of one project that holds all the cases."""
    files = SHARED_FILES | {path: text for case in cases for path, text in case.files.items()}
    for file in FILES:
        files[file] = "services:\n" + DEPENDENCIES + "".join(case.services.get(file, "") for case in cases)
    includes = ", ".join(case.include for case in cases if case.include)
    anchors = "".join(case.anchors for case in cases)
    return files | {FILES[0]: f"include: [{includes}]\n{SHARED}{anchors}{files[FILES[0]]}"}


def project_inputs(files: dict[str, str]) -> ComposeInputs:
    sources = tuple(ComposeSource(name, files[name]) for name in FILES if name in files)
    contents = {f"./{path}": b64encode(text.encode()).decode() for path, text in files.items()}
    texts = CachingLookup(lambda path: files.get(normpath(path)))
    return ComposeInputs(sources, VARIABLES, texts, contents, profiles=PROFILES, **a_project_without_content())


def generate(kind: str, number: int) -> Case:
    case = Case(f"case{number}z")
    KINDS[kind](Random(f"{kind} {number}"), case)
    return case


def _join(random: Random, pieces: Sequence[str], most: int) -> str:
    return "".join(random.choices(pieces, k=random.randint(0, most)))


def _template(random: Random, depth: int = 0) -> str:
    literals = ("a", " ", "$$", "-", ":", "}", "{", "{}", "{{.x}}", '{"k":1}', "$", "$1", "\\", "é", "?", "+", "#")
    parts = []
    for _ in range(random.randint(1, 3)):
        name, operator = random.choice("SSEUUDNQ"), random.choice((":-", ":-", "-", ":+", "+"))
        forms = [random.choice(literals), random.choice(literals), f"${name}", f"${{{name}}}", "${S:?m}", "${E?m}"]
        if depth < 2:
            forms += [f"${{{name}{operator}{_template(random, depth + 1)}}}"] * 3 + [f"${{{name}{operator}}}"]
        parts.append(random.choice(forms))
    return "".join(parts)


def _interpolation(random: Random, case: Case) -> None:
    text = "\n".join(_template(random) for _ in range(random.choice((1, 1, 2))))
    key = random.choice(("environment: {A: %s}", "labels: {a: %s}", "command: [%s]"))
    case.add(FILES[0], ["image: app", key % json.dumps(text)])


def _env_text(random: Random) -> str:
    names = ("A", "A", "B", "B", "S", "U", "2FA", "H[0]", "a.b-c", "größe", "export", "exported", "_")
    pieces = (
        *("x", "y z", " ", "\t", "#", " #c", "\t#c", "=", ":", "é", "\xa0", "\u2003", "$A", "${B:-d}", "$S", "$$", "$"),
        *(r"\n", r"\t", r"\r", r"\a", r"\b", r"\f", r"\v", r"\c", r"\\", r"\$S", r"\x41", r"\0101", r"\012", r"\0"),
        *(r"\0777", r"\0189", r"\"", r"\'", "`", "${I}", "$D"),
    )
    end, lines = random.choice(("\n", "\n", "\r\n")), []
    for _ in range(random.randint(1, 4)):
        quote = random.choice(("", "", '"', '"', "'"))
        value = _join(random, (*pieces, end, "'\"".replace(quote, "")) if quote else pieces, 4)
        value = f"{quote}{value}{quote}" + random.choice(("", "", "", " ", " # c", "#c"))
        head = random.choice(("", "", "", " ", "\t", "export ", "export\t ")) + random.choice(names)
        assignment = head + random.choice(("=", "=", "=", " = ", ": ", ":", "=\t")) + value
        lines.append(random.choice((*[assignment] * 7, head, "# A=1", " ")))
    return random.choice(("", "", "", "\ufeff")) + end.join(lines) + random.choice((end, end, ""))


def _env_files(random: Random, case: Case) -> None:
    paths = [f"{case.name}/{number}.env" for number in range(random.randint(1, 2))]
    case.files = {path: _env_text(random) for path in paths}
    listed = ", ".join(random.choices(paths, k=random.randint(1, 3)))
    raw = f"env_file: [{{path: {paths[0]}, format: raw}}, {{path: none.env, required: false}}]"
    keys = [random.choice((*[f"env_file: [{listed}]"] * 4, raw, f"label_file: [{listed}]"))]
    keys += random.choice(([], [], ["environment: {I: inline, A: own}"], ["environment: [A, S, I=inline]"]))
    case.add(FILES[0], ["image: app", *keys])


def _scalars(random: Random, case: Case) -> None:
    digits = ("0", "0", "1", "1", "7", "9", "10", "00", "123456", "9223372036854775808", ".", ".", "_", "e", "x", "o")
    arguments = (
        "true True FALSE yes No on off y ~ null Null NULL nil 2001-01-01 2001-1-1 2001-01-01T10:00:00Z 22:22 1:2:3 0b11"
        " 0X1F 0o17 1e3 1E+3 1.0 1.5 0.00001 .5 -0 = 1,000 0x_1 +.5 '1.10' \"022\" $N ${U:-1.10} 1.2.3"
    )
    number = random.choice(("", "", "", "-", "+")) + random.choice("0119") + _join(random, digits, 3)
    text = random.choice(
        (number, number, random.choice(arguments.split()), "!!str 1.10", "|\n        a\n", ">-\n        a")
    )
    count = random.choice(("1", "10", "010", "0x10", "0o10", "'010'", "$N", "+12", "'7'", "007"))
    flag = random.choice(("true", "True", "FALSE", "'true'", "yes", "Off", "${U:-y}"))
    size = random.choice(("64m", "64M", "64mb", "1g", "1.5g", "10000000", "'10000000'", "64MiB", "0100000000", "7000k"))
    duration = random.choice(("1s", "1m30s", "1.5s", "1h", "500ms", "2000us", "0s", "1h1m1s"))
    shell = ("a", "b", " ", " ", "'c d'", '"e f"', "''", r"\ ", r"\n", r'"\n"', r'"\""', r'"\\"', r"'\n'", r'"\$$"')
    command = "run " + _join(random, (*shell, *shell, "#", "&&", ";", ">", "|", "`x y`", "$$(x y)", "\n", "\\\n"), 5)
    keys = (
        *(f"{key}:\n      net.a: {text}" for key in ("environment", "environment", "labels", "annotations", "sysctls")),
        f"build:\n      args:\n       A: {text}",
        *(f"{key}: {count}" for key in ("pids_limit", "cpu_shares", "oom_score_adj", "scale")),
        f"ports:\n    - {count}",
        f"ulimits:\n      nofile: {count}",
        f"{random.choice(('init', 'tty', 'read_only'))}: {flag}",
        f"{random.choice(('mem_limit', 'shm_size'))}: {size}",
        f"stop_grace_period: {duration}",
        f"secrets: [{{source: one, mode: {random.choice(('0440', '0o440', repr('0440'), repr('440')))}}}]",
        *[f"command: {json.dumps(command)}"] * 3,
    )
    case.add(FILES[0], ["image: app", random.choice(keys)])


def _lists(*items: str) -> Callable[[Random], str]:
    return lambda random: f"[{', '.join(random.choices(items, k=random.randint(0, 3)))}]"


def _mappings(**values: Sequence[str]) -> Callable[[Random], str]:
    def mapping(random: Random) -> str:
        names = random.sample(sorted(values), random.randint(1, min(2, len(values))))
        choices = {name: (*values[name], *values[name], *values[name], "!reset null", "null") for name in names}
        return "{" + ", ".join(f"{name}: {random.choice(choices[name])}" for name in names) + "}"

    return mapping


_ASSIGNMENTS = (
    _lists("A=1", "A=2", "B=", "A", "S", "I", "S=x=y"),
    _mappings(A=("x", "!override y", "3"), B=("''",), S=("z",), I=("i",)),
)
_STARTED, _HEALTHY = "{condition: service_started, required: false}", "{condition: service_healthy, restart: true}"
VALUES: dict[str, Sequence[str | Callable[[Random], str]]] = {
    "user": ("a", "'1'", "''", "$U"),
    "working_dir": ("/a", "/b"),
    "read_only": ("true", "false"),
    "restart": ("always", "'no'", "on-failure:3"),
    "command": ("a b", "[c]", "[]", "''"),
    "entrypoint": ("a b", "[c]", "[]"),
    "environment": _ASSIGNMENTS,
    "labels": _ASSIGNMENTS,
    "annotations": _ASSIGNMENTS,
    "sysctls": (_lists("net.a=1", "net.a=2", "net.b=1"), "{net.a: 3}"),
    "env_file": ("a.env", _lists("a.env", "b.env", "./a.env", "{path: b.env}")),
    "ports": (
        _lists("'8080:80'", "'0.0.0.0:8080:80'", "'8080:80/tcp'", "'8080:80/udp'", "'8080-8081:80-81'", "90", "'90'"),
        _lists("{target: 80, published: 8080}", "{target: 81, published: '8081', name: a}", "'127.0.0.1:9000:80'"),
    ),
    "expose": (_lists("80", "'80'", "81/udp"),),
    "volumes": (
        _lists("data:/a", "logs:/a", "data:/b:ro", "/srv:/a/", "./dir:/c", "../up:/c", "/d"),
        _lists("{type: volume, source: logs, target: /b}", "{type: bind, source: ./other, target: /c}"),
    ),
    "tmpfs": ("/t", _lists("/t", "/u", "'/t:size=1m'", "'/t:size=2m'")),
    "secrets": (_lists("one", "two", "{source: two, target: /run/secrets/one}", "{source: one, target: /x}"),),
    "configs": (_lists("one", "two", "{source: two, target: /one}", "{source: one, mode: 0400}"),),
    "devices": (_lists("/dev/a", "/dev/b:/dev/a", "/dev/a:/dev/c:r"),),
    "dns": ("1.1.1.1", _lists("1.1.1.1", "8.8.8.8", "$U")),
    "dns_search": ("a.test", _lists("a.test", "b.test")),
    "dns_opt": (_lists("ndots:1", "ndots:2", "rotate"),),
    "extra_hosts": (_lists("a=10.0.0.1", "a:10.0.0.2", "b=::1"), _mappings(a=("10.0.0.3",), b=("[10.0.0.4]",))),
    "cap_add": (_lists("CHOWN", "KILL"),),
    "group_add": (_lists("a", "b"),),
    "security_opt": (_lists("label=a", "label=b", "no-new-privileges:false"),),
    "networks": (_lists("front", "back"), _mappings(front=("{aliases: [a]}", "{aliases: [b, a]}"), back=("{}",))),
    "depends_on": (_lists("db", "queue"), _mappings(db=(_STARTED, _HEALTHY), queue=(_STARTED,))),
    "healthcheck": (_mappings(test=("a", "[CMD, b]"), retries=("2", "5"), interval=("5s",), disable=("false",)),),
    "ulimits": (_mappings(nofile=("5", "{soft: 1, hard: 9}", "!override {soft: 2, hard: 3}"), core=("1",)),),
    "logging": (_mappings(driver=("local", "json-file"), options=("{max-size: 1m}", "{max-size: 2m}")),),
    "deploy": (
        _mappings(
            replicas=("0", "1"),
            resources=("{limits: {cpus: '0.5'}}", "{limits: {memory: 64m}}", "{limits: !override {pids: 9}}"),
            placement=("{constraints: [node.labels.a==b]}", "{constraints: [node.labels.c!=d]}"),
        ),
    ),
    "build": ("./a", _mappings(context=("./b", "."), target=("t",), args=("[A=1, B=2]", "{A: 3}", "{A: !reset x}"))),
    "profiles": (_lists("'on'", "'off'", "other"),),
}


def _keys(random: Random, names: Sequence[str], is_first: bool = False) -> list[str]:
    """Return random values for most of the keys, some of them tagged or null."""
    lines = ["image: app"] if is_first else [random.choice(("image: other", "image:", "x-note: 1", "x-note: 2"))]
    for name in (name for name in names if random.random() < 0.85):
        choice = random.choice(VALUES[name])
        value = choice if isinstance(choice, str) else choice(random)
        if is_first:
            value = value.replace(": null", ": !reset null") if name not in ("environment", "networks") else value
        untagged = value.replace("!reset ", "").replace("!override ", "")
        special = ["!reset null", f"!reset {value}", f"!override {untagged}"]
        lines.append(f"{name}: {random.choice([*[value] * 12, *special, special[-1] if is_first else 'null'])}")
    return lines


def _some_names(random: Random) -> list[str]:
    return list(dict.fromkeys(random.choices([*VALUES, "environment", "environment", "ports"], k=2)))


def _overrides(random: Random, case: Case) -> None:
    names = _some_names(random)
    for file in FILES[: random.randint(1, 3)]:
        is_replaced = random.random() < 0.05
        case.add(file, _keys(random, names, file == FILES[0] or is_replaced), tag="!override" * is_replaced)


def _extends(random: Random, case: Case) -> None:
    names, name = _some_names(random), case.name
    file = random.choice(FILES[:2])
    if file != FILES[0]:
        case.add(FILES[0], _keys(random, names, is_first=True))
    if random.random() < 0.5:
        case.add(file, [*_keys(random, names, is_first=True)], suffix="-base")
        case.add(file, [f"extends: {name}-base", *_keys(random, names)])
        return
    library = Case("base")
    library.add("", _keys(random, names, is_first=True), suffix="-root")
    library.add("", ["extends: {service: base-root}", *_keys(random, names)])
    case.files = {f"{name}/lib.yaml": "services:\n" + library.services[""], f"{name}/a.env": "A=c", f"{name}/b.env": ""}
    base = random.choice(("base", "base-root"))
    case.add(file, [f"extends: {{file: {name}/lib.yaml, service: {base}}}", *_keys(random, names)])


def _includes(random: Random, case: Case) -> None:
    names, name = [*dict.fromkeys([*_some_names(random), "environment"])], case.name
    included = Case(name)
    included.add("a.yaml", [*_keys(random, names, is_first=True), "hostname: h${I}${J}${S}"])
    included.add("b.yaml", _keys(random, names))
    own = {file: f"name: other\nservices:\n{text}" for file, text in included.services.items()}
    own |= {".env": "I=dot\nS=dot\n", "i.env": "I=i\n", "j.env": "J=${I}j\n", "a.env": "A=c$I\n", "b.env": "I\n"}
    case.files = {f"{name}/{file}": text for file, text in own.items()}
    path = random.choice((f"{name}/a.yaml", f"[{name}/a.yaml, {name}/b.yaml]"))
    options = random.choice(("", "", f", env_file: [{name}/i.env, {name}/j.env]", ", project_directory: ."))
    case.include = f"{{path: {path}{options}}}"
    if random.random() < 0.4:
        case.add(FILES[1], _keys(random, names))
    if random.random() < 0.2:
        case.add(FILES[0], [f"extends: {name}", *_keys(random, names)], suffix="-child")


def _anchors(random: Random, case: Case) -> None:
    names, name = _some_names(random), case.name
    for suffix in "ab":
        keys = [key for key in _keys(random, names, is_first=True) if "!" not in key]
        keys += [f"<<: *{name}a"] if suffix == "b" and random.random() < 0.3 else []
        case.anchors += f"x-{name}{suffix}: &{name}{suffix}\n" + "".join(f"  {key}\n" for key in keys)
    keys = _keys(random, names, is_first=True)[1:]
    merged = random.choice((f"*{name}a", f"[*{name}a, *{name}b]", f"[*{name}b, *{name}a]"))
    keys.insert(random.randint(0, len(keys)), f"<<: {merged}")
    case.add(FILES[0], keys)
    case.add(FILES[0], [f"<<: *{name}a"], suffix="-twin")
    if random.random() < 0.5:
        case.add(FILES[1], _keys(random, names))


def _profiles(random: Random, case: Case) -> None:
    missing = random.choice(([], [], ["env_file: none.env"], ["label_file: none.env"]))
    case.add(FILES[0], [*_keys(random, ["profiles"], is_first=True), *missing], suffix="-other")
    required = random.choice(("true", "false", "false"))
    dependency = f"depends_on: {{{case.name}-other: {{condition: service_started, required: {required}}}}}"
    case.add(FILES[0], [*_keys(random, ["profiles"], is_first=True), *random.choice(([], [dependency]))])
    case.add(FILES[1], _keys(random, ["profiles"]))


KINDS = {
    generator.__name__.removeprefix("_"): generator
    for generator in (_interpolation, _env_files, _scalars, _overrides, _extends, _includes, _anchors, _profiles)
}
