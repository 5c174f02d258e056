"""The sweep over the architectures of transformers, from a model to its row in the manual."""

import pytest
import torch

pytest.importorskip("transformers", minversion="5.27")

from . import results
from .examining import examine
from .summary import violations
from .table import write_table


def test_an_architecture_is_compared_counted_and_listed(tmp_path):
    record = {"name": "albert"}
    for part in examine("albert", waves=torch.get_num_threads()):
        record |= part
    results.save(tmp_path / "results.json", dict.fromkeys(("transformers", "torch", "git_commit"), "1"), [record])
    setup, records = results.load(tmp_path / "results.json")
    record = records["albert"]
    assert not list(violations(record))

    page = tmp_path / "models.md"
    page.write_text("# Models\n")
    write_table(page, setup, [record])
    assert "| `albert` | masked-lm | yes | unused tokens |" in page.read_text()

    record["squared"]["steps"][0]["computed"] += 0.1
    record["squared"]["padding"] = {"content": 0.0}
    record["reference_error"] += 0.1
    assert [kind for kind, _ in violations(record)] == ["wrong reference", "miscount", "padding blamed"]
