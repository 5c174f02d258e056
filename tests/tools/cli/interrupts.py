"""Presses Ctrl-C at random moments of `wavelet train --save`, and resumes each time.

    python -m tests.tools.cli.interrupts
    python -m tests.tools.cli.interrupts --count 5 -- sentence-transformers/all-MiniLM-L6-v2 --data train.csv

Each stop must save every step that had finished, and the last run must end with the weights of one that was never
stopped. The arguments after ``--`` go to `wavelet train`. This takes minutes and depends on timing, so CI runs
tests/tools/cli/test_interrupting.py instead.
"""

import argparse
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch

import wavelet

# Each step is logged, so that the output shows which ones had finished.
PROGRAM = """
import signal
from wavelet.__main__ import main
from wavelet.tools.report import progress

signal.signal(signal.SIGINT, signal.default_int_handler)
progress.SECONDS_BETWEEN_LINES = 0
main()
"""
NO_END = 10**8
MAX_DELAY_SECONDS = 1.0
"""Several batches and checkpoints of the default job."""


def start(arguments):
    command = [sys.executable, "-c", PROGRAM, "train", *map(str, arguments)]
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    )


def interrupt(arguments, delay):
    """Send SIGINT to the process group, as a terminal does, `delay` seconds after a step. Return the output."""
    with start([*arguments, "--steps", NO_END]) as process:
        output = ""
        for line in process.stdout:
            output += line
            if line.startswith("Step "):
                time.sleep(delay)
                os.killpg(process.pid, signal.SIGINT)
                break
        output += process.stdout.read()
    assert process.returncode == 130, output
    return output


def final_weights(arguments, num_steps, model):
    with start([*arguments, "--steps", num_steps, "--model", model]) as process:
        output = process.stdout.read()
    assert process.returncode == 0, output
    if model.is_file():
        return torch.load(model)
    from safetensors.torch import load_file

    return {name: tensor for file in model.glob("*.safetensors") for name, tensor in load_file(file).items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=20, help="how often to press Ctrl-C")
    parser.add_argument("--seed", type=int, default=0, help="of the moments")
    parser.add_argument("train", nargs="*", default=["char-gpt", "--batch-size", "8", "--threads", "1"])
    given = parser.parse_args()
    moments = random.Random(given.seed)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        saving = [*given.train, "--save", folder / "run", "--every", 3, "--resume", "auto"]
        saved = 0
        for number in range(1, given.count + 1):
            output = interrupt(saving, moments.uniform(0, MAX_DELAY_SECONDS))
            finished = [int(step) for step in re.findall(r"^Step (\d+)/", output, re.MULTILINE)]
            assert finished[0] == saved + 1, f"the run did not resume after step {saved}:\n{output}"
            saved = wavelet.Checkpoints(folder / "run").latest()
            assert saved == finished[-1], f"step {finished[-1]} had finished, but step {saved} is saved:\n{output}"
            assert f"step {saved} is saved" in output, output
            print(f"Ctrl-C {number}: step {saved} is saved", flush=True)
        resumed = final_weights(saving, saved + 1, folder / "resumed")
        never_stopped = final_weights(given.train, saved + 1, folder / "never-stopped")
        assert resumed
        torch.testing.assert_close(resumed, never_stopped, rtol=0, atol=0)
    print(f"After {saved + 1} steps, the weights are bit for bit those of a run that was never stopped.")


if __name__ == "__main__":
    main()
