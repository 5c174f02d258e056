"""The error with which a job file fails."""


class JobFileError(RuntimeError):
    """The user's job file raised an exception, which is kept as ``__cause__``."""
