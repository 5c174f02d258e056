"""The integrations under the asynchronous rules, where the waves train replicas and step the optimizer themselves.

They keep a framework's own view of the model and the optimizer up to date. Read `mirrors.py` first.
"""
