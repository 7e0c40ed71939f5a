"""What each command and each page costs, in a usual household and in a larger one."""
