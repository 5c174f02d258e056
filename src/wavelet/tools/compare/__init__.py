"""``wavelet compare``, which runs an unedited script with and without Wavelet.

`runs` starts the script, into whose processes it puts the `probe`, and `verdict` compares what that has recorded.
Read `command.py` first.
"""
