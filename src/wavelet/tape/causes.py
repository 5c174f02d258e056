"""Why a forward gains less than it could, and what its user can do about that."""

TOO_SMALL = "the model and the batch are too small to gain"
NOT_ON_CPU = "the model is not on the CPU"
NOT_ASKED = f"{NOT_ON_CPU}, and a GPU needs skip=True or wavelet run --skip"
COMPILED = "the model is compiled"
OBSERVED = "a mode, a transform or a tracer watches the operators"
GENERATES = "generation has many small forwards, which would lose time"
TURNED_OFF = "skipping is turned off"
CHECKPOINTED = "the model is checkpointed as a whole"
OFFLOADED = "hooks for saved tensors surround the model, as for offloading, and would see other tensors"
SHARDED = "FSDP frees each weight after its use, and a replay would need it"
SHOWS_ALL_TOKENS = "the model gets a cache or returns its attention weights"
SHARED = "several threads call the model"
SUBCLASSED = "the class of its weights changes what torch's operators do"
PAUSED = "replays have paused the skipping"
ON_TRIAL = "an evaluation first tries it in the last layer alone"
NO_PADDING = "no padding was found"

_NOTHING = "Nothing can be gained here."

ADVICE = {
    TOO_SMALL: _NOTHING,
    COMPILED: "To see whether skipping gains more, leave torch.compile out and run wavelet compare.",
    OBSERVED: _NOTHING,
    GENERATES: _NOTHING,
    CHECKPOINTED: "Checkpoint the layers inside the model instead.",
    OFFLOADED: "Offload with torch.autograd.graph.save_on_cpu, or see whether the real tokens fit without it.",
    SHARDED: "If the model fits on each rank, DDP skips the padding.",
    SHOWS_ALL_TOKENS: "If you need neither, pass no past_key_values and no output_attentions.",
    SHARED: "Call it from one thread.",
    SUBCLASSED: _NOTHING,
    NO_PADDING: "If the samples are padded, give the model their mask. Otherwise there is nothing to skip.",
}
"""For the causes that need it. `PAUSED` has the advice of its replays, and `ON_TRIAL` passes."""

AGAINST_REPLAYS = "If that line need not read the padding, select the real tokens first."
AGAINST_LIBRARYS_REPLAYS = "A library reads the padding there, so nothing can be gained by skipping it."
