"""The table of the ways in compares the right commands, and extrapolates their start-up time."""

import json
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from speed.ways_in import run as ways_in


def test_the_start_up_is_the_time_for_no_texts(tmp_path):
    tiny = {"texts": 10, "without": [6.0, 6.0], "with": [5.0, 7.5]}
    large = {"texts": 110, "without": [16.0], "with": [8.25]}
    (path := tmp_path / "results.json").write_text(json.dumps({"cases": {"run": {"tiny": tiny, "large": large}}}))
    assert ways_in.table_of(path) == [["`wavelet run`", "1.00 (0.80–1.20)", "1.94", "16.0 / 8.2", "5.0 / 6.0"]]


@pytest.mark.parametrize("way", ways_in.TITLES)
def test_only_one_side_gets_wavelet(way):
    for system in ways_in.WITHOUT, ways_in.WITH:
        command = ways_in.command_of(way, system, Path("model"), Path("data"), "output")
        assert ("--wavelet" in command or command[:2] == ["-m", "wavelet"]) == (system == ways_in.WITH)
