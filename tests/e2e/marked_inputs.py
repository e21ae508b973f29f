"""A Compose file and API requests with a distinct marker in every text that a user can set.

`private` marks a text that no unrelated node may store in plaintext, and `public` one that every node stores.
"""

import json
import re
from base64 import b64encode
from typing import Any, NamedTuple

from lab import image

MARKER = re.compile(r"(?:private|public)0[a-z]+0")
_MARKERS: set[str] = set()


def private(name: str) -> str:
    return _register(f"private0{name}0")


def public(name: str) -> str:
    return _register(f"public0{name}0")


def _register(marker: str) -> str:
    assert MARKER.fullmatch(marker), marker
    _MARKERS.add(marker)
    return marker


def list_public_markers() -> set[str]:
    return {marker for marker in _MARKERS if marker.startswith("public")}


def describe_middleware(prefix: str) -> dict[str, Any]:
    password_hash = "$$2b$$05$$" + private(f"{prefix}hash").ljust(53, ".")
    return {
        "headers": {
            "request": {public(f"{prefix}requestname"): private(f"{prefix}request")},
            "response": {public(f"{prefix}responsename"): private(f"{prefix}response")},
        },
        "basic_auth": {public(f"{prefix}user"): password_hash},
        "forward_auth": {
            "url": f"http://{HELPER}:80/?key={private(f'{prefix}auth')}",
            "request_headers": [public(f"{prefix}authrequest")],
            "response_headers": [public(f"{prefix}authresponse")],
        },
    }


STACK, SERVICE, HELPER, NETWORK = public("stack"), public("service"), public("helper"), public("network")
NOWHERE = f"node.labels.{public('constraint')} == {public('constraintvalue')}"
EVERYTHING = {
    "image": f"registry.invalid/{public('image')}:1",
    "pull_policy": "never",
    "entrypoint": [private("entrypoint")],
    "command": [private("command")],
    "environment": {public("variable"): private("environment"), "INTERPOLATED": "${PASSED}", "STORED": "${STORED}"},
    "labels": {public("labelname"): private("label")},
    "annotations": {public("annotationname"): private("annotation")},
    "sysctls": {f"net.{public('sysctlname')}": private("sysctl")},
    "logging": {"driver": "json-file", "options": {"tag": private("logoption")}},
    "user": public("user"),
    "group_add": [public("group")],
    "working_dir": f"/{public('directory')}",
    "hostname": public("hostname"),
    "domainname": public("domainname"),
    "extra_hosts": [f"{public('extrahost')}:192.0.2.1"],
    "dns_search": [public("search")],
    "dns_opt": [public("dnsoption")],
    "depends_on": {HELPER: {"condition": "service_started", "required": False, "restart": True}},
    "links": [f"{HELPER}:{public('link')}"],
    "networks": {NETWORK: {"aliases": [public("alias")]}},
    "ports": [{"target": 81, "published": 18080, "name": public("port")}],
    "devices": [f"/dev/{public('device')}:/dev/{public('devicetarget')}"],
    "security_opt": [
        f"seccomp=/etc/{public('seccomp')}",
        f"apparmor={public('apparmor')}",
        f"label=type:{public('selinux')}",
        f"mask=/{public('mask')}",
        f"unmask=/{public('unmask')}",
    ],
    "volumes": [f"{public('volume')}:/{public('target')}", "share:/share"],
    "secrets": [{"source": public("secretname"), "target": f"/{public('secrettarget')}"}],
    "configs": ["inline"],
    "healthcheck": {"test": ["CMD", private("probe")]},
    "deploy": {
        "labels": {"note": private("deploylabel")},
        "placement": {"constraints": [NOWHERE], "preferences": [{"spread": f"node.labels.{public('spread')}"}]},
        "resources": {
            "reservations": {
                "cpus": 0.1,
                "devices": [{"capabilities": ["gpu"], "device_ids": [public("deviceid")]}],
                "generic_resources": [{"discrete_resource_spec": {"kind": public("resource"), "value": 1}}],
            }
        },
    },
    "x-swarmlet": {
        "readiness": {"http": {"port": 80, "path": f"/?{private('readiness')}"}},
        "volume_mode": "shared",
        "autoscale": {
            "max": 2,
            "metrics": [
                {
                    "prometheus": {
                        "port": 80,
                        "path": f"/metrics?{private('metricpath')}",
                        "name": public("metric"),
                        "labels": {public("metriclabel"): public("metricvalue")},
                        "target_average": 1,
                    }
                }
            ],
        },
        "placement": {"affinity": [{"service": HELPER, "per": f"node.labels.{public('per')}", "required": False}]},
        "tolerations": [{"key": public("toleration"), "value": public("tolerationvalue")}],
        "allow_from": [HELPER, {"network": NETWORK}, {"addresses": "0.0.0.0/0"}],
        "middlewares": {public("middleware"): describe_middleware("shared")},
        "ingress": [
            {
                "host": f"{public('host')}.test",
                "path": f"/{public('path')}",
                "port": 80,
                "protocol": "https",
                "backend_tls": {"server_name": public("servername")},
                "redirect_regex": [{"pattern": public("routefrom"), "replacement": f"https://{public('routeto')}/"}],
                "rewrite": [{"pattern": f"^/{public('routeold')}", "replacement": f"/{private('routenew')}"}],
                **describe_middleware("route"),
            },
            {"host": "moved.test", "redirect": f"https://{public('redirect')}.test"},
            {"host": "shared.test", "port": 80, "middlewares": [public("middleware")]},
        ],
    },
}
ON_VOTER = {"placement": {"constraints": ["node.hostname == node1"]}}
IDLE = {"image": image.NAME, "command": ["sleep", "600"], "stop_grace_period": "0s", "deploy": ON_VOTER}
JOB = {**IDLE, "command": ["sh", "-c", f"exec {private('program')}"], "x-swarmlet": {"job": {"schedule": "@yearly"}}}
HOOKS = {"method": "hook", "service": SERVICE, "dump": private("dump"), "load": private("load")}
SHARE_OPTIONS = f"username={private('shareuser')},password={private('password')},,{private('aftercomma')},ro"
COMPOSE = {
    "services": {
        SERVICE: EVERYTHING,
        HELPER: {
            "image": image.NAME,
            "networks": [NETWORK],
            "expose": [80],
            "volumes": ["files:/files"],
            "deploy": {"placement": {"constraints": [NOWHERE]}},
            "x-swarmlet": {"pod": public("pod")},
        },
    },
    "networks": {NETWORK: {"labels": {"note": private("networklabel")}}},
    "volumes": {
        public("volume"): {"x-swarmlet": {"backup": {**HOOKS, "repository": public("repository")}}},
        "files": {"x-swarmlet": {"backup": {"repository": public("repository"), "exclude": [public("exclusion")]}}},
        "share": {"driver_opts": {"type": "cifs", "device": f"//{public('server')}/a", "o": SHARE_OPTIONS}},
    },
    "secrets": {public("secretname"): {"environment": "SECRET"}},
    "configs": {"inline": {"content": private("config")}},
    "x-comment": private("extension"),
}
VARIABLES = {"PASSED": private("passed"), "SECRET": private("secret")}


class Request(NamedTuple):
    route: str
    path: tuple[str, ...]
    """The values of the route's parameters."""
    body: dict[str, Any]

    @property
    def target(self) -> str:
        return re.sub(r"{\w+}", "{}", self.route.partition(" ")[2]).format(*self.path)


def describe_taints(name: str) -> list[dict[str, str]]:
    return [{"key": public(f"{name}taint"), "value": public(f"{name}taintvalue"), "effect": "no-schedule"}]


def encode_secret(name: str) -> str:
    return b64encode(private(name).encode()).decode()


PLAIN = public("plain")
"""A stack that runs, and can be cloned."""
SCOPE = (public("scope"),)
DEPLOY = {
    "compose": json.dumps(COMPOSE) + f"\n# {private('comment')}",
    "filename": f"{private('filename')}.yaml",
    "folder": private("folder"),
    "overrides": [{"filename": f"{private('overridename')}.yaml", "compose": f"x-note: {private('override')}"}],
    "variables": {**VARIABLES, private("unusedname"): private("unused")},
    "files": {private("extraname"): private("extra")},
    "profiles": [private("profile")],
    "message": private("message"),
    "commit_author": private("commitauthor"),
    "accepted_risks": [f"detaches-data:{private('unusedrisk')}"],
    "indirect_variables": {private("indirectname"): True},
    "repository": {
        "first_commits": [private("firstcommit")],
        "names": [private("remotename")],
        "path": private("repositorypath"),
        "directory": private("repositorydirectory"),
        "machine": private("repositorymachine"),
        "inode": private("repositoryinode"),
    },
}
BUILT = public("built")
"""A stack whose only deployment ends during its build."""
PLAIN_COMPOSE = json.dumps({"services": {"idle": IDLE, "job": JOB}})
REHEARSAL = {
    "compose": PLAIN_COMPOSE + f"\n# {private('waitingcomment')}",
    "variables": {"UNUSED": private("waitingvariable")},
    "rehearsal": "only",
    "check": ["idle", "sh", "-c", f"echo {private('deploymentcheck')}; exit 1"],
}
"""The cluster stores this request while it rehearses, and logs the output of the check."""
POOL = {
    "provider": "command",
    "settings": {"command": ["env", f"NOTE={private('providercommand')}"]},
    "credentials": {private("credentialname").upper(): private("credential")},
    "labels": {public("poollabel"): public("poollabelvalue")},
    "taints": describe_taints("pool"),
    "max_count": 1,
    "explain_only": True,
}
"""The test completes its command and credentials with those of a provider."""
FOLLOW = {
    "options": {
        "url": f"https://git.invalid/{private('url')}",
        "branch": public("branch"),
        "path": private("projectpath"),
        "files": [f"{private('composefile')}.yaml"],
        "submodules": [f"team/{private('submodule')}"],
        "check": ["web", private("check")],
        "rehearses": True,
    },
    "checks_access": False,
}
TEMPLATE_SERVICE = {"image": image.NAME, "environment": ["SETTING=${SETTING:?}"], "deploy": {"replicas": 0}}
INSTALLATION = {
    "template": {
        "format": "coolify",
        "name": private("templatename"),
        "compose": json.dumps({"services": {"app": TEMPLATE_SERVICE}}) + f"\n# {private('templatecomment')}",
        "manifest": private("templatemanifest"),
        "description": private("templatedescription"),
        "tags": [private("templatetag")],
        "documentation": f"https://{private('templatepage')}.test",
        "source": f"https://git.invalid/{private('templatesource')}",
        "licence": private("templatelicence"),
    },
    "domain": f"{private('templatedomain')}.test",
    "values": {"SETTING": private("templatesetting")},
}
REQUESTS = [
    Request("PATCH /v1/stacks/{stack}/env", (STACK,), {"env_file": f"PASTED={private('pasted')}"}),
    Request("POST /v1/stacks/{stack}/template", (public("installed"),), INSTALLATION),
    Request("PATCH /v1/stacks/{stack}/env", (STACK,), {"values": {"STORED": private("stored"), public("name"): "a"}}),
    Request("PATCH /v1/stacks/{stack}/env", (STACK,), {"generate": [public("generated")]}),
    Request("PATCH /v1/stacks/{stack}/env", (STACK,), {"use_default": [public("waived")]}),
    Request(
        "PUT /v1/backup-repositories/{repository}",
        (public("repository"),),
        {"access": {"url": "nodes", "password": private("repositorypassword") + "-7Kq2ZxVbN9mTfW4hJ8LcY"}},
    ),
    Request("PUT /v1/stacks/{stack}", (STACK,), DEPLOY),
    Request("PUT /v1/stacks/{stack}", (PLAIN,), {"compose": PLAIN_COMPOSE}),
    Request("PUT /v1/stacks/{stack}", (PLAIN,), REHEARSAL),
    Request(
        "POST /v1/stacks/{stack}/deployments",
        (BUILT,),
        {"message": private("openedmessage"), "commit_author": private("openedauthor")},
    ),
    Request("POST /v1/stacks/{stack}/deployments/{number}/log", (BUILT, "1"), {"offset": 0, "lines": [private("log")]}),
    Request(
        "POST /v1/stacks/{stack}/deployments/{number}/end",
        (BUILT, "1"),
        {"outcome": "failed", "reason": private("buildfailure")},
    ),
    Request(
        "PUT /v1/services/{service}/one-offs/{name}",
        (f"{STACK}.{HELPER}", "once"),
        {
            "command": [private("oneoffcommand")],
            "entrypoint": [private("oneoffentrypoint")],
            "environment": {public("oneoffvariable"): private("oneoffenvironment")},
            "user": public("oneoffuser"),
            "working_dir": f"/{public('oneoffdirectory')}",
        },
    ),
    Request(
        "POST /v1/stacks/{stack}/clones",
        (PLAIN,),
        {"name": public("clone"), "sanitizer": ["idle", "sh", "-c", f"echo {private('sanitizer')}; exit 1"]},
    ),
    Request("POST /v1/jobs/{job}/runs", (f"{PLAIN}.job",), {"token": private("runtoken")}),
    Request("POST /v1/secrets/{name}", ("a",), {"value": encode_secret("value"), "stacks": [public("grant")]}),
    Request(
        "POST /v1/secrets/{name}/rotate",
        ("a",),
        {"value": encode_secret("rotated"), "accepted_risks": [f"changes-password:{private('rotationrisk')}"]},
    ),
    Request("PUT /v1/secrets/{name}/stacks", ("a",), {"stacks": [public("latergrant")]}),
    Request(
        "POST /v1/volumes",
        (),
        {
            "name": public("created"),
            "stack": PLAIN,
            "node": "node1",
            "host_names": {public("replica"): public("adoptedhost")},
        },
    ),
    Request("PUT /v1/stacks/{stack}/volume-lock", (PLAIN,), {"lock": private("lock")}),
    Request(
        "PUT /v1/registry-logins/{registry}",
        (f"{public('registry')}.invalid",),
        {"username": private("registryuser"), "password": private("registrypassword")},
    ),
    Request("POST /v1/join-tokens", (), {"labels": {public("joinlabel"): public("joinlabelvalue")}}),
    Request(
        "PATCH /v1/nodes/{node}",
        ("node2",),
        {"labels": {public("nodelabel"): public("nodevalue")}, "taints": describe_taints("node"), "ssh": public("ssh")},
    ),
    Request("PATCH /v1/settings", (), {"values": {"ingress.domain": f"{public('domain')}.test"}}),
    Request(
        "POST /v1/access/tokens", (), {"name": public("token"), "role": "viewer", "stacks": [public("tokenstack")]}
    ),
    Request("PATCH /v1/policies/{scope}", SCOPE, {"registries": [f"{public('allowedregistry')}.test"]}),
    Request(
        "PUT /v1/policies/{scope}/exceptions/{rule}",
        (*SCOPE, "devices"),
        {"service": public("excepted"), "owner": private("owner"), "reason": private("exception"), "duration_s": 600},
    ),
    Request("PUT /v1/policies/{scope}/host-paths", SCOPE, {"path": f"/srv/{public('hostpath')}"}),
    Request(
        "PUT /v1/receivers/{receiver}",
        (public("receiver"),),
        {
            "address": {
                "kind": "webhook",
                "url": f"https://{private('hookserver')}.invalid/{private('hookpath')}",
                "user": private("hookuser"),
                "password": private("hookpassword"),
            }
        },
    ),
    Request("POST /v1/silences", (), {"subject": public("subject"), "reason": private("silence"), "duration_s": 600}),
    Request("PUT /v1/node-pools/{pool}", ("workers",), POOL),
    Request("PUT /v1/stacks/{stack}/git", ("unreachable",), FOLLOW),
]
