"""Receiving and sending probes on hosts that have only systemd and bash.

The listeners are a transient unit, so systemd removes them and their files also if the command is killed.
"""

import io
import secrets
from collections.abc import Mapping
from contextlib import suppress

from swarmlet.features.machines.ssh.connection import HostConnection, HostFailed
from swarmlet.features.machines.ssh.facts import LISTENERS
from swarmlet.features.machines.ssh.reach import Probe

LIFETIME_S = 600
TIMEOUT_S = 240.0
# Waits until a token from the host itself has been recorded, and so those that arrived before it.
FLUSH = f"""
flush() {{
  timeout 30 bash -c 'until grep -qs "$2" /run/{LISTENERS}/$0; do echo "$2" >/dev/$0/127.0.0.1/$1; sleep .1; done' \\
    "$@" 2>/dev/null && return
  echo "it cannot listen on $1 port $2 for a test: see 'journalctl -u {LISTENERS}'" >&2; exit 1
}}
"""
LISTEN = f"""{FLUSH}
systemd-run --quiet --collect --unit={LISTENERS} --uid=nobody -p RuntimeDirectory={LISTENERS} -p LimitFSIZE=1M \\
  -p RuntimeMaxSec={LIFETIME_S} -p TasksMax=500 -p LogLevelMax=warning sh -c "cd /run/{LISTENERS}
  systemd-socket-activate --listen=$1 --listen=$2 --accept --inetd sh -c 'exec timeout 10 head -n1 >>tcp' &
  exec systemd-socket-activate --listen=$1 --datagram --inetd sh -c 'exec cat >>udp'"
flush tcp "$2" listening; flush udp "$1" listening
"""
COLLECT = f"""{FLUSH}
flush udp "$1" collecting
cat /run/{LISTENERS}/* | grep -ao "$2[0-9]*" | sort -u
"""
# A listener closes the connection once it has recorded the token. Datagrams may be lost, so they are repeated.
SEND = r"""
LC_ALL=C xargs -r -L1 -P64 timeout 6 bash -c '
  case $0 in
    udp) for _ in 1 2 3; do echo "$3" >"/dev/udp/$1/$2"; sleep .2; done ;;
    tcp) exec 3<>"/dev/tcp/$1/$2" && echo "$3" >&3 && read -r <&3 ;;
    member) if error=$(exec 2>&1 3<"/dev/tcp/$1/$2"); then echo "$3"
      elif [[ $error = *refused* ]]; then echo "$3 refused"; fi
  esac; exit 0' 2>/dev/null || true
"""


def create_token_prefix() -> str:
    """Return the secret beginning of the tokens of one test. A number follows it."""
    return f"{secrets.token_hex(8)}-"


def start_listening(host: HostConnection, port: int) -> None:
    """Record the tokens that arrive at the peer ports of a host. Raises `HostFailed`."""
    host.run(LISTEN, str(port), str(port + 1), timeout_s=TIMEOUT_S)


def send_probes(host: HostConnection, tokens: Mapping[Probe, str]) -> list[str]:
    """Send probes. Return the tokens of those that a member accepted, and `TOKEN refused` for those that it refused."""
    script_input = ""
    for probe, token in tokens.items():
        kind = probe.port.protocol if probe.target.is_new else "member"
        port_number = probe.target.port + probe.port.offset
        script_input += f"{kind} {probe.address} {port_number} {token}\n"
    return host.run(SEND, stdin=io.BytesIO(script_input.encode()), timeout_s=TIMEOUT_S).splitlines()


def stop_listening(host: HostConnection) -> None:
    """Remove the listeners and their files. If that fails, they expire."""
    with suppress(HostFailed):
        host.run(f"systemctl stop {LISTENERS}", timeout_s=TIMEOUT_S)


def collect_tokens(host: HostConnection, port: int, prefix: str) -> list[str]:
    """Return the tokens that have arrived at a host. Raises `HostFailed`."""
    return host.run(COLLECT, str(port), prefix, timeout_s=TIMEOUT_S).splitlines()
