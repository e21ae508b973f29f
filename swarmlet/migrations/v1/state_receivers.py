"""Convert version 1's ntfy and mail receivers to Apprise URLs that reach the same server with the same protection."""

from urllib.parse import quote, urlencode, urlsplit

import msgpack

from swarmlet.migrations.v1.state_keys import ConversionKeys
from swarmlet.migrations.v1.state_objects import Plain, PlainObjects, blame, select_fields
from swarmlet.model.alerts import RECEIVERS, ReceiverAddress, ReceiverKind
from swarmlet.model.frozen import encode

SMTP_PORTS = {"ssl": 465, "starttls": 587, "insecure": 25}


def convert_receivers(objects: PlainObjects, keys: ConversionKeys) -> None:
    """Convert the receivers of removed kinds. One whose key is lost must be set again, as before."""
    for name, receiver in objects[RECEIVERS].items():
        if receiver["kind"] not in ("ntfy", "mail"):
            continue
        receiver["kind"] = ReceiverKind.APPRISE
        if plaintext := keys.decrypt_secret(receiver["address"]):
            with blame(RECEIVERS + name):
                address = convert_address(msgpack.unpackb(plaintext))
            ciphertext = keys.encrypt_secret(encode(address), like=receiver["address"])
            receiver.update(kind=address.kind, server=address.server, address=ciphertext)


def convert_address(old: Plain) -> ReceiverAddress:
    """Return the present form of the address of an ntfy or mail receiver."""
    url = urlsplit(old["url"])
    if old["kind"] == "ntfy" and ("/" in url.path.strip("/") or url.query):
        # Apprise knows no server below a path, or behind a query. ntfy publishes whatever is posted to a topic.
        return ReceiverAddress.model_validate({**old, "kind": ReceiverKind.WEBHOOK})
    apprise_url = _format_ntfy_url(old) if old["kind"] == "ntfy" else _format_mail_url(old)
    return ReceiverAddress(kind=ReceiverKind.APPRISE, url=apprise_url, **select_fields(old, "ca", "plaintext"))


def _format_ntfy_url(old: Plain) -> str:
    url = urlsplit(old["url"])
    scheme = "ntfys" if url.scheme == "https" else "ntfy"
    parameters = {"mode": "private"}
    if old.get("password") and not old.get("user"):
        parameters |= {"auth": "token", "token": old["password"]}
    return f"{scheme}://{_format_login(old)}{url.netloc}/{url.path.strip('/')}?{urlencode(parameters, quote_via=quote)}"


def _format_mail_url(old: Plain) -> str:
    url = urlsplit(old["url"])
    if url.scheme == "smtps":
        mode = "ssl"
    elif old.get("plaintext"):
        mode = "insecure"
    else:
        mode = "starttls"
    scheme = "mailto" if mode == "insecure" else "mailtos"
    # With `smtp`, Apprise applies none of its defaults for well-known providers.
    parameters = {"smtp": url.hostname, "mode": mode, "from": old["sender"], "to": ",".join(old["to"])}
    server = url.netloc if url.port else f"{url.netloc}:{SMTP_PORTS[mode]}"
    return f"{scheme}://{_format_login(old)}{server}?{urlencode(parameters, quote_via=quote)}"


def _format_login(old: Plain) -> str:
    if not old.get("user"):
        return ""
    return f"{quote(old['user'], safe='')}:{quote(old.get('password', ''), safe='')}@"
