import java.sql.DriverManager;

/** Inserts the rows 1, 2, 3, ... with pgjdbc, and ends at the first error. The arguments are those of drivers.py. */
class Drivers {
    public static void main(String[] arguments) throws Exception {
        var url = "jdbc:postgresql://127.0.0.1:" + System.getenv("PGPORT") + "/" + System.getenv("PGDATABASE");
        var connection = DriverManager.getConnection(url, System.getenv("PGUSER"), System.getenv("PGPASSWORD"));
        connection.createStatement().execute(arguments[1]);
        connection.setAutoCommit(false);
        // From its fifth execution on, the driver uses a named statement and binary values.
        var insert = connection.prepareStatement("INSERT INTO numbered VALUES (?, ?)");
        for (long number = 1; ; number++) {
            insert.setString(1, arguments[0]);
            insert.setLong(2, number);
            insert.executeUpdate();
            connection.commit();
            Thread.sleep(100);
        }
    }
}
