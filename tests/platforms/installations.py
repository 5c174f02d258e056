"""Install the last commit in each way that a user can, and run `test_training.py` on it without a compiler.

    python -m tests.platforms.installations

The ways are a wheel, a source distribution and a git URL. The last two are built once with this machine's compiler and
once without any. If QEMU is installed, the wheel also runs on a processor without AVX.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
PIP = [sys.executable, "-m", "pip", "--quiet", "--no-cache-dir"]
TESTS = ["-m", "pytest", "-p", "tests.platforms.installed", "tests/platforms/test_training.py"]
OLD_PROCESSOR = ["qemu-x86_64-static", "-cpu", "Nehalem"]


def run(*command, folder=ROOT, **variables):
    subprocess.run(list(map(str, command)), cwd=folder, env=os.environ | variables, check=True)


def try_installation(name, source, target, *, path, bare_path):
    start = time.monotonic()
    run(*PIP, "install", "--no-deps", "--target", target, source, PATH=path, CXX="")
    print(f"{name}: installed in {time.monotonic() - start:.0f} s", flush=True)
    run(sys.executable, *TESTS, PATH=bare_path, PYTHONPATH=str(target), XDG_CACHE_HOME=str(target / "cache"))


def main(folder):
    clone, bare = folder / "clone", folder / "bin"
    bare.mkdir()
    (bare / "git").symlink_to(shutil.which("git"))
    run("git", "clone", "--quiet", ROOT, clone)
    run(sys.executable, "-c", "import backend; backend.build_sdist('..')", folder=clone, PYTHONPATH="build_backend")
    run(*PIP, "wheel", "--no-deps", "--wheel-dir", folder, "--config-settings", "platform=linux-x86_64", clone)

    paths = {"with a compiler": os.environ["PATH"], "without a compiler": str(bare)}
    sources = {"source distribution": next(folder.glob("*.tar.gz")), "git URL": f"git+{clone.as_uri()}"}
    try_installation("wheel", next(folder.glob("*.whl")), folder / "wheel", path=str(bare), bare_path=str(bare))
    for kind, source in sources.items():
        for setting, path in paths.items():
            name = f"{kind} {setting}"
            try_installation(name, source, folder / name, path=path, bare_path=str(bare))

    if shutil.which(OLD_PROCESSOR[0]):
        print("wheel on a processor without AVX", flush=True)
        variables = {"PYTHONPATH": str(folder / "wheel"), "XDG_CACHE_HOME": str(folder / "cache")}
        run(*OLD_PROCESSOR, sys.executable, *TESTS, "-k", "not second_process", **variables)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
