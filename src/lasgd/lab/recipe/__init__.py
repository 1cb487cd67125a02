"""The image classification program behind `lasgd train`, and an example of the public API.

Start with rank.py, which is an ordinary training script around `lasgd.attach`.

1. settings.py defines the options and their presets. stored_settings.py reads those of a run.
2. launch.py starts one process per rank, while display.py shows the progress.
3. training.py builds the dataset (data/), the model (models.py, model_libraries.py) and the
   optimizer, and defines the training step.
4. evaluation.py measures the accuracy, and classifier.py loads the trained model for prediction.
"""
