"""Shows a test the hyperparameters with which an optimizer really steps."""

from lasgd.averaging.optimizer.step_hooks import Order, StepStage, add_stage


def observe_steps(optimizer, before_update):
    """A hook of the program would run outside of lasgd's stages, and see the program's values."""
    stage = StepStage()
    stage.before_step = lambda *_: before_update()
    add_stage(optimizer, Order.LOCAL_STEP, stage)
