"""Testing connectivity between hosts that have only systemd and bash, by sending secret tokens to listeners.

The listeners are a transient systemd unit, so systemd removes them and their files even if this command is killed.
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
# Defines `flush PROTOCOL PORT TOKEN`, which sends a token to the host's own listener until it is recorded. That proves
# that the listener works, and that all tokens which arrived earlier are recorded too. Within `bash -c`, the three
# arguments are $0, $1 and $2.
FLUSH = f"""
flush() {{
  timeout 30 bash -c 'until grep -qs "$2" /run/{LISTENERS}/$0; do echo "$2" >/dev/$0/127.0.0.1/$1; sleep .1; done' \\
    "$@" 2>/dev/null && return
  echo "it cannot listen on $1 port $2 for a test: see 'journalctl -u {LISTENERS}'" >&2; exit 1
}}
"""
# Starts listeners that append tokens to the files `tcp` and `udp`. $1 is the agent's port and $2 the relay port.
LISTEN = f"""{FLUSH}
systemd-run --quiet --collect --unit={LISTENERS} --uid=nobody -p RuntimeDirectory={LISTENERS} -p LimitFSIZE=1M \\
  -p RuntimeMaxSec={LIFETIME_S} -p TasksMax=500 -p LogLevelMax=warning sh -c "cd /run/{LISTENERS}
  systemd-socket-activate --listen=$1 --listen=$2 --accept --inetd sh -c 'exec timeout 10 head -n1 >>tcp' &
  exec systemd-socket-activate --listen=$1 --datagram --inetd sh -c 'exec cat >>udp'"
flush tcp "$2" listening; flush udp "$1" listening
"""
# Prints the recorded tokens. $1 is the agent's port and $2 the prefix of this test's tokens.
COLLECT = f"""{FLUSH}
flush udp "$1" collecting
cat /run/{LISTENERS}/* | grep -ao "$2[0-9]*" | sort -u
"""
# Sends one probe per input line `KIND ADDRESS PORT TOKEN`. A TCP listener closes the connection once it has recorded
# the token. UDP datagrams may be lost, so they are repeated. A cluster member runs no listener, so a `member` probe
# only connects, and prints the outcome. xargs passes the four words of a line to bash as $0 to $3.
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
    """Return a random prefix for the tokens of one test. Each token is the prefix followed by a number."""
    return f"{secrets.token_hex(8)}-"


def start_listening(host: HostConnection, port: int) -> None:
    """Start listeners on a host's peer ports that record the arriving tokens. Raises `HostFailed`."""
    host.run(LISTEN, str(port), str(port + 1), timeout_s=TIMEOUT_S)


def send_probes(host: HostConnection, tokens: Mapping[Probe, str]) -> list[str]:
    """Send probes from a host, and return the outcomes of the probes that went to existing cluster members.

    Each line is `TOKEN` if the member accepted the connection, or `TOKEN refused` if it refused.
    """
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
