"""What several benchmarks share: models, jobs, baselines and launchers. Nothing here publishes a figure."""
