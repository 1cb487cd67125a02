"""The image classification program behind `lasgd train`, and an example of the public API.

Start with rank.py, which is an ordinary training script around `lasgd.attach`.

1. settings.py and presets.py define the options.
2. launch.py starts one process per rank, while display/ shows the progress.
3. setup.py builds the dataset (data/), the model (models.py, model_libraries.py) and the optimizer.
4. rank.py trains with local_step.py.
5. evaluation.py measures the accuracy, and classifier.py loads the trained model for prediction.
"""
