"""The image classification recipe behind `lasgd train`: data, models, training loop, evaluation and launcher."""
