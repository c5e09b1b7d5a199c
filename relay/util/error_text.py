"""Turns the application's exceptions into text, without ever raising one itself."""

from collections.abc import Callable


def format_message(error: BaseException, formatter: Callable[[object], str] = str) -> str:
    """Return an exception's message, even if its ``__str__`` fails."""
    try:
        return formatter(error)
    except Exception:  # noqa: BLE001 - the application's exception may raise anything
        return "(its message cannot be formatted)"


def encodable(text: str, chars_max: int) -> str:
    """Shorten ``text``, and escape its lone surrogates, which a file's name may have but UTF-8 cannot encode."""
    return text[:chars_max].encode(errors="backslashreplace").decode()[:chars_max]
