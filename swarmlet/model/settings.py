"""The stored cluster settings. `node.config` defines their keys, types and defaults."""

from swarmlet.model.frozen import StoredModel
from swarmlet.model.texts import PublicName, PublicSetting

SETTINGS = "settings/"
SET_COMMAND = "swarmlet cluster settings set"
OPEN_API_COMMAND = f"{SET_COMMAND} api.public=true"
ENABLE_ACME = f"'{SET_COMMAND} ingress.acme.email=ADDRESS' enables Let's Encrypt"


class Setting(StoredModel, key=SETTINGS + "{name}"):
    """The value of one cluster setting. A setting without an object has its default."""

    name: PublicName
    """The dotted configuration key."""
    value: PublicSetting
    """In TOML syntax."""
