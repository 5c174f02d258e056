"""Running a function without gradients through the runner of the default rule, which then makes no backward."""
