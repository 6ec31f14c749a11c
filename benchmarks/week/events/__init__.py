"""What happens in a week: accidents, and the commands of members and of the owner."""
