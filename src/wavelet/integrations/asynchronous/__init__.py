"""The integrations under the asynchronous rules, where the waves train replicas and step the optimizer themselves."""
