"""The users and rooms. A real application keeps these in its database."""

USERS = ["ann", "bob", "cleo"]

MEMBERS = {
    "general": {"ann", "bob", "cleo"},
    "design": {"ann", "bob"},
    "payroll": {"ann", "cleo"},
}


def rooms_of(user: str) -> list[str]:
    """Return the rooms of which the user is a member."""
    return [room for room, members in MEMBERS.items() if user in members]
