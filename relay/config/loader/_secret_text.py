"""The type of a secret once its reference has been resolved."""

from relay.util.redaction import MASK


class SecretText(str):
    """A string whose ``repr`` is masked, so that printing a struct does not reveal the secret."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(MASK)
