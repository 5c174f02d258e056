"""Records what a release stores: ``python -m tests.compat.record VERSION``.

The source of its commit in `RELEASES` runs `programs`, and the result is written to ``releases/VERSION.tar.xz``.
"""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist

import wavelet

from . import fast_paths, programs
from .conftest import RELEASES

try:
    from wavelet.tools.cli import app as command_line
except ImportError:  # an early release
    from wavelet.cli import app as command_line


def record_program(program, folder, rank=0):
    with wavelet.Checkpoints(folder / "run") as checkpoints, programs.running(program, 0, rank) as (parts, train):
        train(program.saved_at)
        if program.flush:
            parts["engine"].flush()
        saved = train(0)
        checkpoints.save(program.saved_at, **parts, note="kept")
        checkpoints.wait()
        if not program.exchange:
            torch.save({name: part.state_dict() for name, part in parts.items()}, folder / "state.pt")
        torch.save([saved, train(programs.MORE_STEPS)], folder / f"expected-{rank}.pt")


def record_rank(rank, version, root):
    dist.init_process_group("gloo", init_method=f"file://{root}/store", rank=rank, world_size=2)
    for name in programs.names(programs.TWO_RANKS, version):
        record_program(programs.TWO_RANKS[name], root / "out/two-ranks" / name, rank)
    dist.destroy_process_group()


def record(version, root):
    assert root in Path(wavelet.__file__).parents
    out = root / "out"
    torch.multiprocessing.start_processes(record_rank, (version, root), 2, start_method="fork")
    for name in programs.names(programs.ONE_RANK, version):
        record_program(programs.ONE_RANK[name], out / "one-rank" / name)
    for name in programs.train_names(version):
        assert command_line.run(programs.train_command(name, out / "train" / name, 7)) == 0
        copy = shutil.copytree(out / "train" / name, root / name)
        assert command_line.run([*programs.train_command(name, copy, 16), "--json", f"{out}/train/{name}.json"]) == 0
    for name, arguments in programs.JSON_COMMANDS.items():
        assert command_line.run([name, *arguments, "--json", f"{out}/{name}.json"]) == 0
    if version in fast_paths.RELEASES:
        fast_paths.record(out / "fast-paths")


def main(version):
    commit = RELEASES[version]
    with tempfile.TemporaryDirectory() as root:
        subprocess.run(["git", "archive", "-o", f"{root}/release.zip", commit, "src"], check=True)
        shutil.unpack_archive(f"{root}/release.zip", root)
        environment = os.environ | {"PYTHONPATH": f"{root}/src", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        subprocess.run([sys.executable, "-m", __spec__.name, version, root], check=True, env=environment)
        with tarfile.open(Path(__file__).with_name("releases") / f"{version}.tar.xz", "w:xz") as archive:
            archive.add(f"{root}/out", commit)


if __name__ == "__main__":
    if len(sys.argv) == 3:
        record(sys.argv[1], Path(sys.argv[2]))
    else:
        main(sys.argv[1])
