"""Compares the asynchronous rules' bits with those of 0.5.0: ``python -m tests.compat.bits``.

The changelog promises that ``microbatches=1`` gives them. Bits depend on the processor, so no recording can show
that. Both sources train here, on one rank and on two.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile

import torch
import torch.distributed as dist

import wavelet
from tests.support.texts import Text, next_token, schedule_as_large, texts

from .conftest import RELEASES

RULES = "neighbour", "predicted", "delayed"
NUM_STEPS = 6
NUM_POSITIONS = 2**16
"""With so many, the default would send the table by rows, and fuse Adam's step."""


def digest(update, rank, options):
    model = Text(depth=1, dropout=0.1)
    model.positions = torch.nn.Embedding(NUM_POSITIONS, model.positions.embedding_dim)
    optimizer = torch.optim.AdamW(model.parameters())
    with wavelet.Wavelet(model, optimizer, next_token, update=update, **options) as engine:
        for step in range(NUM_STEPS):
            engine.step(texts(10 * step + rank))
    return hashlib.sha256(b"".join(weight.detach().numpy().tobytes() for weight in model.parameters())).hexdigest()


def print_digests(rank, size, store, options):
    schedule_as_large()
    if size > 1:
        dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
    for update in RULES:
        found = digest(update, rank, options)
        if rank == 0:
            print(f"{update} on {size}: {found}", flush=True)


def train(mode):
    options = {"microbatches": 1} if mode == "whole" else {}
    with tempfile.TemporaryDirectory() as folder:
        for size in (1, 2):
            arguments = size, f"{folder}/store", options
            torch.multiprocessing.start_processes(print_digests, arguments, size, start_method="fork")


def digests(source, mode):
    environment = os.environ | {"PYTHONPATH": source, "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", __spec__.name, mode]
    return subprocess.run(command, check=True, env=environment, stdout=subprocess.PIPE, text=True).stdout.splitlines()


def main():
    with tempfile.TemporaryDirectory() as root:
        subprocess.run(["git", "archive", "-o", f"{root}/release.zip", RELEASES["0.5.0"], "src"], check=True)
        shutil.unpack_archive(f"{root}/release.zip", root)
        wanted = digests(f"{root}/src", "default")
    found, default = digests("src", "whole"), digests("src", "default")
    for old, new in zip(wanted, found, strict=True):
        print(f"{old.partition(':')[0]}: {'the same bits' if old == new else 'DIFFERENT'}")
    if set(default) & set(wanted):
        raise SystemExit("The default options give the same bits too, so this comparison shows nothing.")
    sys.exit(wanted != found)


if __name__ == "__main__":
    train(sys.argv[1]) if sys.argv[1:] else main()
