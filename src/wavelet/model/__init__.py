"""What is known about the user's model and loss: the modules, the autograd graph, the operators and the outputs.

Code that reads those belongs here, and so does the snapshot that restores modules.
Read `module_tree.py` first.
"""
