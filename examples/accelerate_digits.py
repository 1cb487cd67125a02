"""Trains a digit classifier with Accelerate and LASGD.

torchrun --nproc-per-node 2 accelerate_digits.py        takes a few seconds; saves the model to digits.pt
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from lasgd.integrations.accelerate import Accelerator

EPOCHS = 10

digits = load_digits()
data = TensorDataset(torch.tensor(digits.images, dtype=torch.float32) / 16, torch.tensor(digits.target))
train_data, test_data = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))
train_loader = DataLoader(train_data, batch_size=32, shuffle=True)
test_loader = DataLoader(test_data, batch_size=256)

model = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(train_loader))

accelerator = Accelerator(epochs=EPOCHS)
model, optimizer, scheduler, train_loader, test_loader = accelerator.prepare(
    model, optimizer, scheduler, train_loader, test_loader
)

for epoch in range(EPOCHS):
    model.train()
    for images, labels in train_loader:
        loss = nn.functional.cross_entropy(model(images), labels)
        accelerator.backward(loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    model.eval()
    correct = 0
    for images, labels in test_loader:  # meanwhile `model` holds the mean of all replicas
        with torch.no_grad():
            correct += accelerator.gather_for_metrics(model(images).argmax(1) == labels).sum().item()
    accelerator.print(f"epoch {epoch + 1}: {correct / len(test_data):.1%} test accuracy")

accelerator.save(accelerator.get_state_dict(model), "digits.pt")
accelerator.end_training()
