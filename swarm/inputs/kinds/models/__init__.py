"""The model kinds. Their modules load without torch: a method imports it when it needs it."""
