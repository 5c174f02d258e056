"""The command line, the benchmarks and the reports. The library never imports them.

`cli` parses and prints, `bench` measures, `compare` times an unedited script, and `report` draws.
Read `cli/app.py` first.
"""
