"""Trains a ResNet-18 on a folder of images: FOLDER/train/<class>/* and FOLDER/val/<class>/*.

It needs the packages kornia and Pillow.

python imagenet.py FOLDER                  with random crops, label smoothing, warmup, cosine decay
python imagenet.py FOLDER --resume 10      resumes after the tenth epoch
"""

import argparse
import math
import os
from pathlib import Path

import numpy as np
import torch
from kornia import augmentation
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset


class Images(Dataset):
    """An image dataset with one subfolder per class."""

    def __init__(self, folder, transform):
        classes = sorted(path.name for path in folder.iterdir() if path.is_dir())
        self.files = [
            (file, label)
            for label, name in enumerate(classes)
            for file in sorted((folder / name).iterdir())
        ]
        self.classes, self.transform = classes, transform

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        file, label = self.files[index]
        with Image.open(file) as image:
            pixels = torch.tensor(np.asarray(image.convert("RGB")))
        return self.transform(pixels.permute(2, 0, 1).unsqueeze(0) / 255).squeeze(0), label


class Block(nn.Module):
    """A residual block with two convolutions."""

    def __init__(self, before, width, stride):
        super().__init__()
        self.change = nn.Sequential(
            nn.Conv2d(before, width, 3, stride, padding=1, bias=False),
            nn.BatchNorm2d(width),
            nn.ReLU(),
            nn.Conv2d(width, width, 3, padding=1, bias=False),
            nn.BatchNorm2d(width),
        )
        self.shortcut = nn.Identity()
        if before != width:
            self.shortcut = nn.Sequential(
                nn.Conv2d(before, width, 1, stride, bias=False), nn.BatchNorm2d(width)
            )

    def forward(self, x):
        return torch.relu(self.shortcut(x) + self.change(x))


def resnet18(classes, width):
    """Returns a ResNet-18.

    Source: He et al., "Deep Residual Learning for Image Recognition" (2016).
    """
    layers = [
        nn.Conv2d(3, width, 7, stride=2, padding=3, bias=False),
        nn.BatchNorm2d(width),
        nn.ReLU(),
    ]
    layers += [nn.MaxPool2d(3, stride=2, padding=1), Block(width, width, 1), Block(width, width, 1)]
    for _ in range(3):
        layers += [Block(width, 2 * width, 2), Block(2 * width, 2 * width, 1)]
        width *= 2
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, classes))


@torch.no_grad()
def accuracy(model, loader, device):
    model.eval()
    correct = sum((model(x.to(device)).argmax(1).cpu() == y).sum().item() for x, y in loader)
    return correct / len(loader.dataset)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path, help="contains train/<class>/* and val/<class>/*")
    parser.add_argument("--epochs", type=int, default=90)
    parser.add_argument("--warmup", type=int, default=5, help="number of warmup epochs")
    parser.add_argument("--batch-size", type=int, default=256)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--size", type=int, default=224, help="image size in pixels")
    parser.add_argument("--width", type=int, default=64, help="channels of the first layer")
    parser.add_argument("--workers", type=int, default=os.cpu_count())
    parser.add_argument(
        "--resume", type=int, default=0, metavar="EPOCH", help="resume after this epoch"
    )
    args = parser.parse_args()

    size = (args.size, args.size)
    normalise = augmentation.Normalize(mean=[0.485, 0.456, 0.406], std=[0.229, 0.224, 0.225])
    crop = augmentation.RandomResizedCrop(size, scale=(0.08, 1.0))
    centre = nn.Sequential(
        augmentation.Resize(args.size * 8 // 7, side="short"), augmentation.CenterCrop(size)
    )
    train_data = Images(
        args.folder / "train", nn.Sequential(crop, augmentation.RandomHorizontalFlip(), normalise)
    )
    val_data = Images(args.folder / "val", nn.Sequential(centre, normalise))
    train_loader = DataLoader(
        train_data, args.batch_size, shuffle=True, num_workers=args.workers, drop_last=True
    )
    val_loader = DataLoader(val_data, args.batch_size, num_workers=args.workers)

    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else "cpu"
    model = resnet18(len(train_data.classes), args.width).to(device)
    criterion = nn.CrossEntropyLoss(label_smoothing=0.1)
    optimizer = torch.optim.SGD(
        model.parameters(), args.lr, momentum=0.9, weight_decay=1e-4, nesterov=True
    )
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer,
        lambda epoch: min(
            (epoch + 1) / (args.warmup + 1), (1 + math.cos(math.pi * epoch / args.epochs)) / 2
        ),
    )
    checkpoint = "imagenet"
    saved = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if args.resume:
        for name, state in torch.load(
            f"{checkpoint}-{args.resume}.pt", map_location=device
        ).items():
            saved[name].load_state_dict(state)

    for epoch in range(args.resume, args.epochs):
        model.train()
        for x, y in train_loader:
            loss = criterion(model(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        scheduler.step()
        top1 = accuracy(model, val_loader, device)
        print(f"epoch {epoch + 1}: {top1:.1%} validation accuracy")
        torch.save(
            {name: obj.state_dict() for name, obj in saved.items()}, f"{checkpoint}-{epoch + 1}.pt"
        )


if __name__ == "__main__":
    main()
