"""An ordinary loop over epochs, with a scheduler that steps with every batch."""

import tasks
import torch
from torch.utils.data import DataLoader

options = tasks.parse_options()
train_set, validation_set = tasks.classification_data(options.samples)
loader = DataLoader(train_set, options.batch_size, shuffle=True)
validation_loader = DataLoader(validation_set, 500)
model = tasks.classifier(options.norm)
pad = tasks.StepPadding(options.step_s, options.batch_size)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs * len(loader))

for epoch in range(options.epochs):
    for x, y, indices in loader:
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        pad.record(epoch, indices)
    loss = tasks.validation_loss(model, validation_loader)
    print(f"epoch {epoch}: validation loss {loss:.4f}", flush=True)
torch.save(model.state_dict(), "model.pt")
tasks.write_result(loss=loss, **pad.results())
