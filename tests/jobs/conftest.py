"""Reads data as the command line does, and follows the remedies of a refusal."""

import re
import shlex

import pytest

from wavelet.jobs import FineTuning


def settings_of(flags):
    words, options = shlex.split(flags), {}
    for flag, value in zip(words[::2], words[1::2], strict=True):
        name = flag[2:].replace("-", "_")
        if name in ("data", "validation") and name in options:
            name = f"more_{name}"
        is_repeatable = name in ("ignore_column", "drop_rows", "more_data", "more_validation")
        options[name] = [*options.get(name, ()), value] if is_repeatable else value
    return FineTuning(**options)


def remedies_in(refusal):
    return re.findall("`(.*?)`", str(refusal.value))


@pytest.fixture
def read(tmp_path):
    def read(content, suffix="jsonl", flags="", like=None):
        path = tmp_path / f"data.{suffix}"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return settings_of(flags).read(path, like)

    return read


@pytest.fixture
def remedies(read):
    """Read a file that is refused, then again with each remedy that has no placeholder, in place of the flags."""

    def follow(content, message, suffix="jsonl", flags=""):
        with pytest.raises(ValueError, match=message) as refusal:
            read(content, suffix, flags)
        return [read(content, suffix, remedy) for remedy in remedies_in(refusal) if "{?}" not in remedy]

    return follow


@pytest.fixture
def in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
