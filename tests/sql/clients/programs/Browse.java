// Opens a view as a JDBC tool does: java -cp JAR Browse.java URL
import java.sql.*;

public class Browse {
    public static void main(String[] arguments) throws SQLException {
        try (Connection connection = DriverManager.getConnection(arguments[0], "root", "")) {
            ResultSet rows = connection.createStatement().executeQuery("SELECT * FROM all_tasks");
            while (rows.next()) System.out.println(rows.getString("arguments"));
        }
    }
}
