"""One tuned model, exported as GGUF and as safetensors."""

from murmura.swarm.export.writing import describe, save_model
from tests.swarm.data.corpus.runs import faq, new, write_rows
from tests.swarm.export.test_exports import perturbed


def tuned(base, *, stages=0, **options):
    run = new(write_rows(base.parent / "faq.jsonl", faq(3)), base, stages=stages, **options)
    return run, perturbed(run, stages or 1)[0]


def export_both(base, *, dtype="", **options):
    run, parameters = tuned(base, **options)
    file, folder = base.parent / "model.gguf", base.parent / "merged"
    save_model(file, run, parameters, describe(run, 1), dtype=dtype)
    save_model(folder, run, parameters, describe(run, 1), dtype=dtype, merge=bool(run.model.lora))
    return file, folder
