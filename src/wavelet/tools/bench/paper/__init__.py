"""The experiments of the Wavelet paper (Wang et al., MLSys 2021), on a CPU or on GPUs.

Each experiment of the paper has a file here. Read `task.py` first.
"""
