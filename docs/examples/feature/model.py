"""Notes: short-lived messages that tell a stack's other operators what is going on."""

from swarmlet.model.frozen import StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.texts import EncryptedText

NOTES = "notes/"


class Note(StoredModel, key=NOTES + "{stack}"):
    """The current note of one stack."""

    stack: StackName
    text: EncryptedText
    expires_at: float
