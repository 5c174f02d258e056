"""Run other projects' own tests against the installed libraries, with Wavelet turned on from outside.

Each folder holds a project's tests/ and pyproject.toml. Further arguments go to pytest, such as -k or --wavelet=off.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.upstream import stand_ins

LIGHTNING_PARTS = (
    *("callbacks", "checkpointing", "core", "loops", "models", "plugins", "trainer", "tuner", "utilities"),
    *("loggers/test_csv.py", "loggers/test_logger.py"),
)
"""The others test further strategies, accelerators, servers and the loggers of services."""
TRL_TESTS = ("test_train", "test_train_peft_model", "test_train_with_eval")
"""Each trainer has these. Their hundreds of variants take several seconds each."""
TESTS = {
    "lightning": [f"tests_pytorch/{part}" for part in LIGHTNING_PARTS],
    "trl": [
        f"test_{name.lower()}_trainer.py::Test{name}Trainer::{test}"
        for name in ("SFT", "DPO", "KTO", "Reward", "GRPO", "RLOO")
        for test in TRL_TESTS
    ],
    "sentence-transformers": [
        f"{name}/test_trainer.py" for name in ("base", "sentence_transformer", "cross_encoder", "sparse_encoder")
    ],
}
LEFT_OUT = (
    "tests_pytorch/models/test_onnx.py",  # It needs onnxruntime.
    # These need checkpoints that must be downloaded.
    "tests_pytorch/checkpointing/test_legacy_checkpoints.py",
    "tests_pytorch/utilities/migration/test_utils.py",
    # These start processes, which the plugin does not reach.
    "tests_pytorch/trainer/test_ddp_sigterm_handling.py",
    "tests_pytorch/utilities/test_imports.py",
)


def run(suite, folder, pytest_arguments):
    """Run one project's tests in a process of their own, and return whether all failures were expected."""
    command = [sys.executable, "-m", "pytest", "-p", "wavelet_plugin", f"--suite={suite}", "-p", "no:cacheprovider"]
    command += ["-q", "--tb=short", "--color=auto", "--disable-warnings", "--timeout=600", f"--rootdir={folder}"]
    command += ["-m", "not cloud" if suite == "lightning" else "not slow"]
    command += [f"--ignore={folder / 'tests' / path}" for path in LEFT_OUT]
    command += [str(folder / "tests" / path) for path in TESTS[suite]]
    inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    paths = [str(Path(path).resolve()) for path in (Path(__file__).parent, *inherited)]
    with tempfile.TemporaryDirectory() as scratch:
        stand_ins.write(suite, Path(scratch))
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(paths),
            "HF_HOME": scratch,
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }
        return subprocess.call([*command, *pytest_arguments], cwd=scratch, env=environment) == 0


def main():
    parser = argparse.ArgumentParser("python -m tests.upstream", description=__doc__, allow_abbrev=False)
    for suite in TESTS:
        parser.add_argument(f"--{suite}", dest=suite, metavar="FOLDER")
    arguments, pytest_arguments = parser.parse_known_args()
    folders = {suite: Path(folder).expanduser().resolve() for suite, folder in vars(arguments).items() if folder}
    if not folders:
        parser.error("Give the folder of at least one project. CONTRIBUTING.md says how.")
    for suite, folder in folders.items():
        first = folder / "tests" / TESTS[suite][0].partition("::")[0]
        if not first.exists():
            parser.error(f"{folder} does not hold the tests of {suite}, since {first} is missing.")
    failed = [suite for suite, folder in folders.items() if not run(suite, folder, pytest_arguments)]
    if failed:
        sys.exit(f"In {' and '.join(failed)}, a failure is not listed in expected.toml, or Wavelet has run no batch.")


if __name__ == "__main__":
    main()
