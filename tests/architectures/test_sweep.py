"""The sweep over the architectures of transformers, from a model to its row in the manual."""

import re
from pathlib import Path

import pytest
import torch

pytest.importorskip("transformers", minversion="5.27")

from . import results
from .examining import examine
from .summary import is_built, violations
from .table import cells, write_table


def test_an_architecture_is_compared_counted_and_listed(tmp_path):
    record = {"name": "albert"}
    for part in examine("albert", waves=torch.get_num_threads()):
        record |= part
    versions = dict.fromkeys(("wavelet", "transformers", "torch", "git_commit"), "1")
    results.save(tmp_path / "results.json", versions, [record])
    setup, records = results.load(tmp_path / "results.json")
    record = records["albert"]
    assert not list(violations(record))

    page = tmp_path / "models.md"
    page.write_text("# Models\n")
    write_table(page, setup, [record])
    assert re.search(r"^- \*\*masked-lm\*\* \(\d+% computed\): `albert`$", page.read_text(), re.MULTILINE)
    assert "| `albert` |" not in page.read_text()

    record["squared"]["steps"][0]["computed"] += 0.1
    record["squared"]["padding"] = {"content": 0.0}
    record["reference_error"] += 0.1
    assert [kind for kind, _ in violations(record)] == ["wrong reference", "miscount", "padding blamed"]


def test_the_manual_names_each_stored_model_once_and_has_a_row_for_each_limit():
    _, records = results.load(Path(__file__).with_name("results.json"))
    page = (Path(__file__).parents[2] / "docs" / "models.md").read_text(encoding="utf-8")
    assert [name for name in records if page.count(f"`{name}`") != 1] == []
    for row in map(cells, filter(is_built, records.values())):
        has_limit = bool(row[-1])
        assert (f"| {' | '.join(row)} |" in page) == has_limit, row
