"""The colours and names that the manual's pictures share."""

FORWARD, BACKWARD = "#0072b2", "#c45a00"
BASELINE, WAVELET = "#777777", "#00795a"
"""Of the plain loop or one wave, and of Wavelet or two waves."""
WAVES = "tick-wave", "tock-wave"
