"""The vocabulary in which all packages say why a batch runs without a feature, and store what they have learned.

It has the features, the codes of the refusals, the base class of the stored verdicts, and the report of a fault in
Wavelet's own code. The decisions themselves are made in `engine.runner`. Read `refusal.py` first.
"""
