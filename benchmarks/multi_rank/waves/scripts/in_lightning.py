"""Fine-tunes ResNet-50 in Lightning, on two nodes. Its arguments are DATA OUTPUT."""

import sys
from pathlib import Path

import clock
import digits
import lightning
import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = digits.network()

    def train_dataloader(self) -> DataLoader:
        return digits.loader()

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        images, labels = batch
        loss = F.cross_entropy(self.network(images).logits, labels)
        self.log("loss", loss, prog_bar=True)
        return loss

    def on_train_batch_end(self, *_: object) -> None:
        clock.tick()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01, momentum=0.9)


output, classifier = Path(sys.argv[2]), Classifier()
trainer = lightning.Trainer(
    accelerator="cpu",
    num_nodes=2,
    strategy="ddp",
    max_steps=clock.NUM_STEPS,
    gradient_clip_val=5.0,
    default_root_dir=output,
)
trainer.fit(classifier)
clock.save(output, trainer.callback_metrics["loss"].item(), classifier.parameters())
