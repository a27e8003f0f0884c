from meshinfer.python_api import Completion, MeshinferError, ModelPlan, Node, PlannedLayers, start_node

__all__ = ["Completion", "MeshinferError", "ModelPlan", "Node", "PlannedLayers", "start_node"]
__version__: str
