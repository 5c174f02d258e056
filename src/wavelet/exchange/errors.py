"""Defines the error that is raised when ranks cannot synchronize."""


class ExchangeError(RuntimeError):
    """The ranks could not synchronize. The message names the rank that probably caused it, and its last activity.

    Args:
        message: The error message.
        suspect: The rank that probably caused the error, or None if it is unknown.
    """

    def __init__(self, message: str, suspect: int | None = None) -> None:
        super().__init__(message)
        self.suspect = suspect
