"""What people type and what Wavelet prints is understood; ambiguous and huge values are refused."""

from pathlib import Path

import pytest

from tests.compat.programs import CLUSTER
from wavelet._utils.text.quantities import bits_per_second, seconds_in
from wavelet.budget.budget import Budget
from wavelet.planning.simulation.cluster_file import parse_cluster, read_cluster
from wavelet.tools.cli.app import run
from wavelet.tools.report.simulation import rate_text


def test_rates():
    for text in ("500Mbit/s", "500 Mbit", "500Mbps", "500MBPS", "0.5\u00a0Gb/s", "0,5 gbit", "5e8 bit/s"):
        assert bits_per_second(text) == 500_000_000
    for power in range(17):
        assert bits_per_second(rate_text(25 * 10**power / 8)) == 25 * 10**power


def test_times():
    for text in ("0.1 ms", "100\u00b5s", "100 \u03bcs", "0,100MS", "1e-4s"):
        assert seconds_in(text) == pytest.approx(1e-4)


def test_budgets():
    assert {Budget.of(text) for text in ("1,5x", "1.50×", "1.5 X")} == {Budget(ratio=1.5)}
    assert Budget.of("1,024.0 MiB") == Budget(bytes=2**30)


@pytest.mark.parametrize(
    ("parse", "text", "cause"),
    [
        (bits_per_second, "100 MB/s", "bytes or bits"),
        (bits_per_second, "1e999gbit", "the limit is"),
        (bits_per_second, "1e999", "makes no sense"),
        (seconds_in, "1e999s", "the limit is"),
        (seconds_in, "1.2.3s", "makes no sense"),
        (Budget.of, "1,500 MB", "write 1500 or 1.500"),
        (parse_cluster, "[cluster]\nbandwidth = “1gbit”", "typographic quotes"),
    ],
)
def test_a_refusal_names_the_cause(parse, text, cause):
    with pytest.raises(ValueError, match=cause):
        parse(text)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_pasted_cluster_file(encoding, tmp_path):
    text = Path(CLUSTER).read_text().replace('"1gbit"', '"1 Gbit/s"\nallreduce = "RING"')
    (tmp_path / "c.toml").write_bytes(text.replace(" ", "\u00a0").replace("\n", "\r\n").encode(encoding))
    assert read_cluster(tmp_path / "c.toml") == read_cluster(Path(CLUSTER))


@pytest.mark.parametrize("name", ["LocalSGD", "DreamDDP"])
def test_a_huge_period_is_refused_before_the_job_is_loaded(name, capsys):
    assert run(["simulate", CLUSTER, "missing.py", "--exchange", f"{name}(1000000000)"]) == 2
    assert "at most 1,000" in capsys.readouterr().err


@pytest.mark.parametrize("option", ["--waves", "--microbatches"])
def test_a_huge_count_is_refused_before_the_job_is_loaded(option, capsys):
    assert run(["train", "missing.py", option, "100000"]) == 2
    assert "a whole number from 1 to 6" in capsys.readouterr().err
