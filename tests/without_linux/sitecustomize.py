from tests.without_linux import hide_kernel_files, remove_linux

remove_linux()
hide_kernel_files()
