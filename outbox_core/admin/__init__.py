"""The models and writes of operators' actions, which the features use too."""
