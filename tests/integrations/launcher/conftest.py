import pytest

from wavelet.integrations.summary import SUMMARY


@pytest.fixture(autouse=True)
def summary(capsys):
    """A function that returns what the process would print at its exit. No count outlasts its test."""

    def report():
        capsys.readouterr()
        SUMMARY.report()
        return capsys.readouterr().err

    yield report
    SUMMARY.report()
