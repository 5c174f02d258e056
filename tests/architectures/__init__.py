"""Compares Wavelet with the plain loop on every architecture of transformers."""
