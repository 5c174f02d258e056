"""What is known about the user's model and loss: the modules, the autograd graph, the operators and the outputs.

Code that reads those belongs here. Undoing a change to them belongs to `safety.state`. Read `module_tree.py` first.
"""
