"""The image classification program behind `lasgd train`.

Read the modules in the order of a run:

1. settings.py and presets.py define the options.
2. launch.py starts and supervises one process per rank, each of which runs rank.py.
3. setup.py builds the dataset (data/) and the model (models.py, model_libraries.py), and calls
   `lasgd.attach`. Before that, connection.py connects the ranks and checks that they agree
   (dataset_consistency.py, intra_node_ddp.py).
4. loop.py trains with local_step.py and moving_average.py, while display/ shows the progress.
   resume.py and eval_snapshots.py save what is needed to resume and to draw the learning curve.
5. evaluation.py writes the results, and classifier.py loads the trained model for prediction.
"""
