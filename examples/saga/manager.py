"""A stand-in for a mail to a manager. Its buttons would lead to a web handler that signals the order."""


def request_approval(order: str, article: str, cents: int) -> None:
    pass
