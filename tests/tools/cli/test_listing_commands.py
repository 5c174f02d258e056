"""`wavelet`, `wavelet jobs` and `wavelet doctor`."""

import json
import subprocess
import sys

import pytest

from tests.support.compilers import hide_compilers, use_empty_cache
from tests.support.processors import WITH_BF16_VECTORS, WITHOUT_BF16, imitate
from wavelet._utils.native.compilers import find_compiler
from wavelet.devices import allocator
from wavelet.tools.cli import diagnoses
from wavelet.tools.cli.options import RuleOption
from wavelet.waves.update_rules import RULES

NAMES = ["char-lstm", "char-gpt", "digits-cnn", "digits-mobile", "mlp-small-ops"]


def test_the_command_line_knows_every_rule():
    assert {rule.value for rule in RuleOption} == set(RULES)


def test_jobs(wavelet, tmp_path):
    done = wavelet("jobs", "--json", "jobs.json")
    assert (done.returncode, done.stderr) == (0, "")
    document = json.loads((tmp_path / "jobs.json").read_text())
    assert document.keys() == {"schema_version", "command", "versions", "jobs", "pretrained"}
    assert (document["schema_version"], document["command"]) == (1, "jobs")
    assert [job["job"] for job in document["jobs"]] == NAMES
    for job in document["jobs"]:
        assert job.keys() == {"job", "what", "parameters", "samples_per_batch"}
        assert job["job"] in done.stdout
        assert job["parameters"] > 1000


def test_doctor(wavelet, tmp_path):
    done = wavelet("doctor", "--json", "doctor.json")
    assert (done.returncode, done.stderr) == (0, "")
    document = json.loads((tmp_path / "doctor.json").read_text())
    assert document.keys() == {"schema_version", "command", "machine", "versions", "checks", "conclusion"}
    assert {check["status"] for check in document["checks"]} <= {"good", "advice", "missing"}
    names = [check["name"] for check in document["checks"]]
    assert names[:3] == ["python", "torch", "wavelet"]
    assert {"cores", "denormals", "allocator", "compiler", "cuda", "distributed", "scikit-learn"} <= set(names)
    assert all(name in done.stdout for name in names)
    assert done.stdout.index("scikit-learn") < done.stdout.index("This machine gets: ")
    assert max(map(len, done.stdout.splitlines())) <= 80


def test_the_doctor_names_the_units_for_bf16(monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)
    assert "has AVX-512 BF16" in diagnoses._bf16().sentence


@pytest.mark.parametrize("is_poor", [True, False])
def test_the_conclusion_says_what_is_lacking_and_what_to_do(is_poor, monkeypatch, tmp_path):
    imitate(monkeypatch, **(WITHOUT_BF16 if is_poor else WITH_BF16_VECTORS))
    monkeypatch.setattr("wavelet.devices.products.native.is_faster_than_torch", lambda: is_poor)
    if is_poor:
        use_empty_cache(monkeypatch, tmp_path)
        hide_compilers(monkeypatch)
    conclusion = diagnoses.conclude(list(diagnoses.diagnose()))
    assert "the compiled attention" in conclusion["lacks" if is_poor else "gets"]
    assert "Wavelet's matrix product" in conclusion["lacks"]
    remedies = " ".join(conclusion["remedies"])
    assert (remedies.count("wavelet-train[compiler]"), remedies.count("bf16=False")) == (is_poor, is_poor)


@pytest.mark.parametrize(
    ("platform", "remedies"),
    [
        ("darwin", ["For torch.compile, run xcode-select --install.", "Run xcode-select --install."]),
        ("win32", ["For torch.compile, install the C++ tools of Visual Studio."]),
    ],
)
def test_doctor_gives_only_remedies_that_work_on_the_platform(platform, remedies, monkeypatch, tmp_path):
    use_empty_cache(monkeypatch, tmp_path)
    monkeypatch.setattr("shutil.which", lambda program: None)
    monkeypatch.setattr(diagnoses, "allocator_in_use", allocator.standard_allocator)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        found = [diagnoses._allocator(), diagnoses._compiler(), diagnoses._attention()]
    assert diagnoses.conclude(found)["remedies"] == remedies


def test_nothing_asked_shows_help(wavelet):
    done = wavelet()
    assert (done.returncode, done.stderr) == (0, "")
    assert all(command in done.stdout for command in ("jobs", "train", "bench", "doctor"))


def test_without_rich_the_command_line_names_the_extra():
    code = "import sys; sys.modules['rich'] = None; from wavelet.__main__ import main; main()"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert done.stderr == 'wavelet: the command line needs rich: pip install "wavelet-train[cli]"\n'


def test_import_needs_torch_and_numpy_alone():
    code = "import sys, wavelet; print([n for n in ('rich', 'typer', 'sklearn', 'transformers') if n in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


def test_short_help(wavelet):
    assert "--steps" in wavelet("train", "-h").stdout


@pytest.mark.skipif(sys.platform != "linux", reason="the pool is for Linux")
def test_doctor_says_why_the_pool_cannot_be_built(monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "file"))
    monkeypatch.delenv(allocator.VARIABLE, raising=False)
    monkeypatch.setattr(allocator, "_prebuilt", lambda: iter(()))
    monkeypatch.setattr(diagnoses, "allocator_in_use", allocator.standard_allocator)
    check = diagnoses._allocator()
    assert check.status == "advice"
    assert ("XDG_CACHE_HOME" if find_compiler() else "install g++") in check.sentence
