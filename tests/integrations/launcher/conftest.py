import pytest

from wavelet.integrations.summary import SUMMARY


@pytest.fixture
def summary(capsys):
    """A function that returns what the process would print at its exit."""

    def report():
        capsys.readouterr()
        SUMMARY.report()
        return capsys.readouterr().err

    return report
