"""`wavelet jobs`: lists the built-in jobs."""

from typing import Any

from wavelet._utils.text.tables import Table, count, show
from wavelet.jobs.catalogue import JOBS
from wavelet.tools.cli.options import Force, Json, json_file, load_job
from wavelet.tools.report.machine import versions


def jobs(json: Json = None, force: Force = False) -> None:
    """List the built-in jobs."""
    import wavelet.jobs

    target = json_file(json, force)
    entries = [_entry(name, wavelet.jobs.describe(name)) for name in wavelet.jobs.names()]
    table = Table("Built-in jobs", ("job", "what", "parameters", "batch"), numbers=("parameters", "batch"))
    for entry in entries:
        table.row(entry["job"], entry["what"], count(entry["parameters"]), str(entry["samples_per_batch"]))
    show(table)
    table = Table("Jobs on pretrained models", ("job", "what", "in --data FOLDER"))
    for name, named in JOBS.items():
        table.row(name, named.what, named.file or "–")
    show(table)
    pretrained = [{"job": name, "what": job.what, "model": job.model, "file": job.file} for name, job in JOBS.items()]
    if target:
        target.write({"command": "jobs", "versions": versions(), "jobs": entries, "pretrained": pretrained})


def _entry(name: str, what: str) -> dict[str, Any]:
    job = load_job(name, seed=0, batch_size=None)
    num_parameters = sum(parameter.numel() for parameter in job.model.parameters())
    return {"job": name, "what": what, "parameters": num_parameters, "samples_per_batch": job.samples_per_batch}
